"""Listings, read one page at a time."""

import json
from collections.abc import Sequence

from ._model import Entry, decode_entry, normal_key
from ._server import Headers
from ._transport import Call, Params, Transport

MAX_PAGE_RECORDS = 1000


def parse_page(_: Headers, body: bytes) -> tuple[list[Entry], str | None]:
    page = json.loads(body)
    prefixes = [Entry(f"{prefix}/", b"", "", None) for prefix in page["prefixes"]]
    return [decode_entry(record["key"], record) for record in page["keys"]] + prefixes, page["next"]


class Listing:
    def __init__(self, transport: Transport, params: Params, start: str | None, limit: int | None) -> None:
        if limit is not None and limit < 1:
            raise ValueError(f"limit must be at least 1, not {limit}")
        self.done = False
        self._transport = transport
        self._params = dict(params)
        self._reverse = bool(params["reverse"])
        self._start = normal_key(start) if start else None
        self._left = limit

    async def _fetch(self, **params: str | int | None) -> tuple[list[Entry], str | None]:
        return await self._transport.fetch(Call("GET", "list-page", self._params | params), parse_page)

    async def next_page(self) -> Sequence[Entry]:
        if self._start and self._params["after"] is None:
            # A server only starts after a key, so find the one that precedes the start.
            before, _ = await self._fetch(
                after=self._start, reverse=not self._reverse, limit=1, keys_only=True, delimiter=None, regex=None
            )
            self._params["after"] = before[0].key if before else None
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
