"""Exceptions. An invalid argument raises `ValueError` or `TypeError` instead, before anything is sent."""

import json
from typing import Any, Literal

Outcome = Literal["not_written", "maybe_written", "written"]


class Error(Exception):
    """A failed call.

    Attributes:
        code: The server's error code, such as `unauthorized`, or None if it sent none.
        outcome: Whether the call's write exists.
        retry: Whether the same call may succeed later.
        request: The request id of a write. Repeating the write with it takes effect at most once.
    """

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


class ConditionFailed(Error):
    """The condition did not hold, and no attempt of this call was written."""


class MaybeWritten(Error):
    """The write may exist. With the outcome `written` it does, but the call failed afterwards."""


class LeaseLost(Error):
    """The lease may have passed to another owner before its `with` block ended."""


def from_problem(problem: Any) -> Error:
    status = problem["status"]
    retry = problem["retry"] or (status >= 500 and status != 501)
    return Error(problem["detail"], problem["code"], problem["outcome"], retry)


def from_response(server: str, status: int, body: bytes) -> Error:
    try:
        return from_problem(json.loads(body))
    except (ValueError, LookupError, TypeError):
        if status in (413, 414, 431):
            return Error(f"{server} rejected the request with status {status}; raise the proxy's size limit")
        # A proxy may have forwarded the request before it failed.
        outcome: Outcome = "maybe_written" if status >= 500 else "not_written"
        return Error(f"unexpected status {status} from {server}; check that it is a kvdb node", None, outcome, True)


def final(last: Error, request: str | None, unknown: bool) -> Error:
    """The error of a call, given that of its last attempt and whether any attempt may have been written."""
    if request is None:
        return Error(str(last), last.code, retry=last.retry)
    if unknown and last.outcome == "written":
        return MaybeWritten(str(last), last.code, "written", last.retry, request)
    if unknown:
        # A refusal says nothing about an earlier attempt that is still in transit.
        message = f"{last}; request {request} may have been written"
        return MaybeWritten(message, last.code, "maybe_written", last.retry, request)
    kind = ConditionFailed if last.code == "condition_failed" else Error
    return kind(str(last), last.code, "not_written", last.retry, request)
