"""Exceptions. An invalid argument raises `ValueError` or `TypeError` instead, before anything is sent."""

import json
import re
import ssl
from collections.abc import Sequence
from typing import Any, Literal

from ._model import Written

Outcome = Literal["not_written", "maybe_written", "written"]
# The server's messages name the flags of the CLI.
OPTIONS = {
    "--force": "force=True",
    "--leave-group": "leave_group=True",
    "--leave-peers": "leave_peers=True",
    "--merge": "merge=True",
    "--new-group": "new_group=True",
    "--peer": "peer",
    "--set-aside": "set_aside=True",
    "--uses": "uses",
}


class Error(Exception):
    """A failed call.

    Attributes:
        code: The server's error code, such as `unauthorized`, or None if it sent none.
        outcome: Whether the call's write exists.
        retry: Whether the same call may succeed later.
        request: The request id of a write. Repeating the write with it takes effect at most once.
        final: Whether a condition failed and no attempt with this request id can take effect, even an unanswered one.
        reason: Why a sharing call was refused, such as `expired_ticket`, or None. See `docs/reference/errors.md`.
        results: The result or error of each op of a failed `write_many`, in order. Empty for other calls.
    """

    reason: str | None = None
    results: Sequence[Written | Error] = ()

    def __init__(
        self,
        message: str,
        code: str | None = None,
        outcome: Outcome = "not_written",
        retry: bool = False,
        request: str | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.outcome = outcome
        self.retry = retry
        self.request = request
        self.final = False
        # The dot of an unconfirmed write.
        self._dot: str | None = None


class ConditionFailed(Error):
    """The condition did not hold, and no attempt of this call was written.

    Attributes:
        key: The key of the first op whose condition failed.
        reason: `absent` if that key has no value, or `changed` if it has one that the condition does not allow.
        current: The dot of that value.
    """

    key: str | None = None
    reason: Literal["absent", "changed"] | None = None
    current: str | None = None


class MaybeWritten(Error):
    """The write may exist. With the outcome `written` it does, but the call failed afterwards."""


class LeaseLost(Error):
    """The lease may have passed to another owner before its `with` block ended."""


class Misconfigured(Error):
    """An attempt that would fail again at this server until an operator acts. Callers see a plain `Error`."""


def is_tls_refusal(error: OSError) -> bool:
    """Whether the handshake was refused, so that no request ran. In TLS 1.3, that can arrive in place of a response."""
    reasons = "CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR|HANDSHAKE_FAILURE|PROTOCOL_VERSION|WRONG_VERSION_NUMBER"
    return isinstance(error, ssl.SSLError) and re.search(reasons, str(error)) is not None


def name_options(message: str) -> str:
    """Replaces each flag that stands alone in backticks with this client's option."""
    return re.sub("`(--[a-z-]+)`", lambda flag: f"`{OPTIONS.get(flag[1], flag[1])}`", message)


def from_problem(problem: Any) -> Error:
    status = problem["status"]
    retry = problem["retry"] or (status >= 500 and status != 501)
    if problem["detail"] in ('unknown parameter "siblings"', 'unknown parameter "sent"'):
        # Another server may have been upgraded.
        detail = f"{problem['detail']}; this call needs a server of release 0.7.0 or later"
        return Misconfigured(detail, problem["code"], retry=True)
    if problem["code"] != "condition_failed":
        detail = re.sub(
            r"create it with PUT /v1/databases/[\w.-]+", "create it with create_database()", problem["detail"]
        )
        failure = Error(name_options(detail), problem["code"], problem["outcome"], retry)
        failure.reason = problem.get("reason")
        failure._dot = (problem.get("write") or {}).get("dot")
        return failure
    error = ConditionFailed(problem["detail"], problem["code"], problem["outcome"], retry)
    error.final = problem.get("final") is True
    # Servers name the key only in the text.
    if named := re.match("the condition on (.*) does not hold: ", problem["detail"], re.DOTALL):
        error.key, error.current = named[1], problem.get("current")
        error.reason = "changed" if error.current else "absent"
    return error


def from_response(server: str, status: int, body: bytes) -> Error:
    try:
        return from_problem(json.loads(body))
    except ValueError, LookupError, TypeError:
        if status in (413, 414, 431):
            return Error(f"{server} rejected the request with status {status}; raise the proxy's size limit")
        # A proxy may have forwarded the request before it failed.
        outcome: Outcome = "maybe_written" if status >= 500 else "not_written"
        # Some proxies respond with 404 while they have no backend.
        kind = Error if status >= 500 or status in (404, 408, 429) else Misconfigured
        return kind(f"unexpected status {status} from {server}; check that it is a kvdb node", None, outcome, True)


def final(last: Error, request: str | None, unknown: bool) -> Error:
    """The error of a call, given that of its last attempt and whether any attempt may have been written."""
    if request is None:
        refusal = Error(str(last), last.code, retry=last.retry)
        refusal.reason = last.reason
        return refusal
    if unknown and last.outcome == "written":
        written = MaybeWritten(str(last), last.code, "written", last.retry, request)
        written._dot = last._dot
        return written
    if unknown and not last.final:
        # Any other refusal says nothing about an earlier attempt that is still in transit.
        cause = str(last).replace("; nothing was written", "")
        message = f"{cause}; request {request} may have been written"
        return MaybeWritten(message, last.code, "maybe_written", last.retry, request)
    if isinstance(last, ConditionFailed):
        last.request = request
        return last
    return Error(str(last), last.code, "not_written", last.retry, request)
