"""Independent writes that share requests. Each has its own request id, retries and outcome."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress

from ._errors import ConditionFailed, Error, MaybeWritten, final, from_problem
from ._model import Delete, Put, Written, decode_written, encode_op
from ._server import Response, Server
from ._transport import JSON, Call, Params, Transport

MAX_MANY_ITEMS = 256
# A larger write gets a request of its own.
MAX_PAGE_BYTES = 1 << 20


class Write:
    def __init__(self, op: Put | Delete, request: str) -> None:
        self.json = json.dumps({"op": encode_op(op), "request": request}).encode()
        self.result: Written | Error = Error("not sent, because earlier writes failed or took too long", retry=True)
        self._request = request
        self._unknown = False

    def record(self, result: Written | Error) -> None:
        if isinstance(result, Error):
            self._unknown |= result.outcome != "not_written"
            result = final(result, self._request, self._unknown)
        self.result = result


def pages(writes: Sequence[Write]) -> Iterator[list[Write]]:
    page: list[Write] = []
    size = 0
    for write in writes:
        if page and (len(page) == MAX_MANY_ITEMS or size + len(write.json) > MAX_PAGE_BYTES):
            yield page
            page, size = [], 0
        page.append(write)
        size += len(write.json)
    if page:
        yield page


def check_writes(results: Sequence[Written | Error]) -> Sequence[Written]:
    """Raises if any write has failed. The error's outcome covers all writes."""
    errors = [result for result in results if isinstance(result, Error)]
    if not errors:
        return [result for result in results if isinstance(result, Written)]
    first = errors[0]
    total = len(results)
    absent = sum(error.outcome == "not_written" for error in errors)
    unknown = sum(error.outcome == "maybe_written" for error in errors)
    written = total - absent - unknown
    counts = f"{written} written, {unknown} maybe written, {absent} not written"
    cause = str(first).replace("; nothing was written", "")
    message = f"{len(errors)} of {total} writes failed ({counts}); first error: {cause}"
    code = first.code if all(error.code == first.code for error in errors) else None
    retry = all(error.retry for error in errors)
    failure: Error
    if absent < total:
        failure = MaybeWritten(message, code, "written" if written == total else "maybe_written", retry)
    elif code and isinstance(first, ConditionFailed):
        failure = ConditionFailed(message, code, retry=retry)
        failure.key = first.key
        failure.reason = first.reason
        failure.current = first.current
    else:
        failure = Error(message, code, retry=retry)
    failure.results = results
    raise failure


async def write_all(transport: Transport, writes: Sequence[Write], params: Params) -> Sequence[Written]:
    pending: list[Write] = []

    async def read(response: Response) -> list[tuple[Write, Written | Error]]:
        results = json.loads(await response.read_body())["results"]
        holders = (result["written"].get("served_by") for result in results if "error" not in result)
        transport.observe(response.server, next(filter(None, holders), None))
        return [
            (write, from_problem(result["error"]) if "error" in result else decode_written(result["written"]))
            for write, result in zip(pending, results, strict=True)
        ]

    def call() -> Call:
        body = b'{"writes": [%b]}' % b",".join(write.json for write in pending)
        return Call("POST", "write-many", params, headers, body)

    async def attempt(server: Server) -> None:
        try:
            results = await transport.attempt(server, call(), read)
        except Error as error:
            results = [(write, error) for write in pending]
        for write, result in results:
            write.record(result)
        temporary = {write: result for write, result in results if isinstance(result, Error) and result.retry}
        pending[:] = temporary
        if pending:
            raise temporary[pending[0]]

    transport.check_process()
    # Each write has recorded its own error.
    with suppress(Error):
        for page in pages(writes):
            pending[:] = page
            headers = JSON | transport.name_process()
            await transport.retry(call(), attempt)
    return check_writes([write.result for write in writes])
