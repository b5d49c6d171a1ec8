"""Listings, taken one page at a time: from one stream, or from a request for each page."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress

from ._deadline import Deadline
from ._errors import Error, from_problem
from ._model import Entry, decode_entry, normal_key
from ._server import MAX_BODY_BYTES, Headers, Response
from ._transport import PARSE_ERRORS, Call, Params, Transport

MAX_PAGE_RECORDS = 1000
MAX_PAGE_BYTES = 1 << 20
# The highest limit that a server accepts.
MAX_LIMIT = 2**32 - 1


def common_prefix(prefix: str) -> Entry:
    return Entry(f"{prefix}/", b"", "", None, siblings=0)


def parse_page(_: Headers, body: bytes) -> tuple[list[Entry], str | None]:
    page = json.loads(body)
    prefixes = [common_prefix(prefix) for prefix in page["prefixes"]]
    return [decode_entry(record["key"], record) for record in page["keys"]] + prefixes, page["next"]


class Stream:
    """The response that carries one snapshot. It is complete only with an end record that has the right count."""

    def __init__(self, transport: Transport, response: Response) -> None:
        self.response = response
        self.done = False
        self._rest = b""
        self._count = 0
        self._transport = transport
        # Through a task, closing the client also closes a stream that nobody is reading.
        self._task = transport.spawn(self._stay_open())
        self._task.add_done_callback(lambda _: response.close())

    @staticmethod
    async def _stay_open() -> None:
        await asyncio.Event().wait()

    async def read_page(self) -> list[Entry]:
        entries: list[Entry] = []
        size = 0
        # Reading past the end record leaves the connection reusable.
        while self.done or not entries or (len(entries) < MAX_PAGE_RECORDS and size < MAX_PAGE_BYTES):
            if (chunk := await self.response.read_chunk()) is None:
                if not self.done:
                    raise ConnectionError("the listing has no end record")
                self.response.close()
                break
            size += len(chunk)
            *lines, self._rest = (self._rest + chunk).split(b"\n")
            if len(self._rest) > MAX_BODY_BYTES:
                raise ValueError(f"a line has more than {MAX_BODY_BYTES} bytes")
            entries += filter(None, map(self._parse, lines))
        return entries

    def _parse(self, line: bytes) -> Entry | None:
        record = json.loads(line)
        if "error" in record:
            raise from_problem(record["error"])
        if self.done or ("end" in record and record["end"]["count"] != self._count):
            raise ValueError("the listing has the wrong number of records")
        if "end" in record:
            self.done = True
            return None
        self._count += 1
        return common_prefix(record["prefix"]) if "prefix" in record else decode_entry(record["key"], record)

    def close(self) -> None:
        """Any thread can call this, as the garbage collector does."""
        if not self._transport.forked:
            # The loop may be closed.
            with suppress(RuntimeError):
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)


class Listing:
    def __init__(
        self, transport: Transport, route: str, params: Params, start: str | None, limit: int | None, paged: bool
    ) -> None:
        if limit is not None and limit < 1:
            raise ValueError(f"limit must be at least 1, not {limit}")
        self.done = False
        self._transport = transport
        self._route = route
        self._params = dict(params)
        self._reverse = bool(params.get("reverse"))
        self._start = normal_key(start) if start else None
        self._left = limit
        self._paged = paged
        self._stream: Stream | None = None

    def close(self) -> None:
        if self._stream:
            self._stream.close()

    async def _fetch(self, **params: str | int | None) -> tuple[list[Entry], str | None]:
        return await self._transport.fetch(Call("GET", "list-page", self._params | params), parse_page)

    async def next_page(self) -> Sequence[Entry]:
        if self._stream:
            return await self._read_on(self._stream)
        # The caller's time between pages does not count.
        if isinstance(deadline := self._params.get("deadline_ms"), Deadline):
            self._params["deadline_ms"] = Deadline(deadline.limit)
        if self._start and self._params["after"] is None:
            # A server only starts after a key, so find the one that precedes the start.
            before, _ = await self._fetch(
                after=self._start, reverse=not self._reverse, limit=1, keys_only=True, delimiter=None, regex=None
            )
            self._params["after"] = before[0].key if before else None
        return await (self._fetch_page() if self._paged else self._open())

    async def _open(self) -> Sequence[Entry]:
        """The first page is part of the attempt, so the call is retried for as long as the caller has seen nothing."""

        async def read(response: Response) -> list[Entry]:
            self.close()
            self._stream = Stream(self._transport, response)
            entries = await self._stream.read_page()
            self.done = self._stream.done
            return entries

        limit = self._left if self._left and self._left <= MAX_LIMIT else None
        while True:
            entries = await self._transport.send(Call("GET", self._route, self._params | {"limit": limit}), read)
            if not (early := [entry for entry in entries if not self._is_in_range(entry)]):
                return entries
            # These have used up a part of the limit.
            self._params["after"] = early[-1].key

    async def _read_on(self, stream: Stream) -> Sequence[Entry]:
        self._transport.check_process()
        try:
            entries = await stream.read_page()
        except Error as error:
            raise Error(f"the listing is incomplete: {error}", error.code, retry=error.retry) from None
        except (OSError, *PARSE_ERRORS) as error:
            self._transport.check_open()
            self._transport.fail_over(server := stream.response.server)
            raise Error(f"the listing from {server.url} is incomplete ({error!r}); repeat it", retry=True) from error
        self.done = stream.done
        return entries

    async def _fetch_page(self) -> Sequence[Entry]:
        entries, self._params["after"] = await self._fetch(limit=self._left and min(self._left, MAX_PAGE_RECORDS))
        entries = sorted(filter(self._is_in_range, entries), key=lambda entry: entry.key, reverse=self._reverse)
        if self._left:
            self._left -= len(entries)
        self.done = self._params["after"] is None or self._left == 0
        return entries

    def _is_in_range(self, entry: Entry) -> bool:
        """A key may have been written just before the start, between the two requests."""
        if not self._start or (entry.is_prefix and self._start.startswith(entry.key)):
            return True
        return entry.key <= self._start if self._reverse else entry.key >= self._start
