"""The time limit of a call, across its attempts."""

import math
from time import monotonic

from ._errors import Error, Outcome

# A server accepts no shorter deadline.
MIN_DEADLINE = 0.1
# A server responds at the deadline, and only that response says whether the write exists.
RESPONSE_GRACE = 0.5


class Expired(Error):
    """An attempt that the client has ended, which says nothing about its server. Callers see a plain `Error`."""


class Deadline:
    """Runs from its creation. As a parameter, it tells each attempt's server the time that is left."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self._end = monotonic() + limit

    @property
    def left(self) -> float:
        return self._end - monotonic()

    @property
    def left_ms(self) -> int:
        return round(max(self.left, MIN_DEADLINE) * 1000)

    def timeout(self, grace: float = 0) -> float | None:
        return None if self.limit == math.inf else self.left + grace

    def expired(self, waiting_for: str, outcome: Outcome = "not_written") -> Expired:
        return Expired(f"the deadline of {self.limit} s passed while waiting for {waiting_for}", None, outcome, True)


NO_DEADLINE = Deadline(math.inf)
