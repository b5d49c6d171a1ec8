"""Only the process that a write names may commit it without agreement, so all its attempts name the same."""

from collections.abc import Mapping

HEADER = "kvdb-process"
# For a request id from the application: an earlier call may have named a process.
NO_PROCESS = {HEADER: "none"}
# Behind a load balancer, the id keeps changing, and naming a process would mostly cost a second round of agreement.
STEADY_RESPONSES = 100


class MemberProcess:
    """The fleet member's process behind one server."""

    def __init__(self) -> None:
        self._id: str | None = None
        # How many more responses must have the id before a write names it.
        self._awaited = 0

    def observe(self, headers: Mapping[str, str]) -> None:
        if seen := headers.get(HEADER):
            self._awaited = max(self._awaited - 1, 0) if self._id in (None, seen) else STEADY_RESPONSES
            self._id = seen

    def headers(self) -> dict[str, str]:
        return {HEADER: self._id} if self._id and not self._awaited else {}
