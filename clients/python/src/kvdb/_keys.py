"""Reads and writes of keys."""

import asyncio
import json
import re
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import closing
from typing import Any, TypedDict, Unpack

from ._deadline import MIN_DEADLINE, Deadline
from ._errors import ConditionFailed, Error, from_problem
from ._listing import Listing
from ._many import MAX_MANY_ITEMS, Write, write_all
from ._model import (
    REPLACED,
    Delete,
    Duration,
    Entry,
    Put,
    Value,
    Written,
    checked_dot,
    checked_dots,
    checked_key,
    decode_entry,
    decode_time,
    decode_written,
    encode_op,
    normal_key,
    seconds,
    to_bytes,
    ttl_ms,
)
from ._naming import NO_PROCESS
from ._server import Headers
from ._transport import JSON, Call, Params, Transport, backoff

MAX_SWAP_ATTEMPTS = 200


class ReadOptions(TypedDict, total=False):
    stale: bool
    """Read one holder's copy, without a quorum check."""
    confirmed: bool
    """Return only what is on a write quorum."""
    at: str | None
    """First wait for the write with this dot."""
    deadline: Duration | None
    """Ends the call, with its retries, after this time. In a listing, it limits the first page, or each if `paged`."""


class ListOptions(ReadOptions, total=False):
    start: str | None
    """Begin at this key, inclusive. It costs one more request than `after`."""
    limit: int | None
    """Yield at most this many entries."""
    keys_only: bool
    """Leave the values empty."""
    delimiter: bool
    """Collapse deeper keys into common prefixes; see `Entry.is_prefix`."""
    regex: str | None
    """Yield only the keys that match."""
    paged: bool
    """Read each page of up to 1,000 entries from its own snapshot, so the listing can show a part of a batch. It then
    survives the failure of its server, and holds none of the server's listing slots between pages."""


class WriteOptions(TypedDict, total=False):
    request: str | None
    """The request id, 32 hex digits; by default a new one. An error's outcome covers only the attempts of its own call."""
    durability: str | None
    """Such as `require(3)` or `local`; by default the database's in a fleet, and otherwise the node's."""
    deadline: Duration | None
    """Ends the call, with its retries, after this time. The error says whether the write may exist."""


def new_request() -> str:
    # A server indexes ids that begin with the time much more cheaply than random ones.
    return f"{time.time_ns() // 1000:016x}{secrets.token_hex(8)}"


def option_params(options: ReadOptions | WriteOptions, kind: type) -> dict[str, Any]:
    if unknown := options.keys() - kind.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    params: dict[str, Any] = dict(options)
    if (deadline := params.pop("deadline", None)) is not None:
        params["deadline_ms"] = Deadline(seconds("deadline", deadline, MIN_DEADLINE, 60))
    if isinstance(at := params.get("at"), str):
        params["at"] = at.removesuffix(REPLACED)
    return params


def condition(if_match: str | None, if_absent: bool = False) -> dict[str, str]:
    if if_match is None:
        return {"if-none-match": "*"} if if_absent else {}
    if if_absent:
        raise ValueError("if_absent and if_match are mutually exclusive")
    return {"if-match": f'"{checked_dot(if_match)}"'}


def seen_param(seen: Sequence[str] | None) -> str | None:
    return None if seen is None else ",".join(checked_dots(seen))


def parse_written(_: Headers, body: bytes) -> Written:
    return decode_written(json.loads(body))


class Keys:
    """The calls of `AsyncClient` that need no background task."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def create_database(self, *, partitions: int | None = None, partition_depth: int | None = None) -> None:
        """Creates the client's database unless it exists. Needs the scope `admin`.

        With both arguments, a key's first `partition_depth` segments select one of its partitions. An existing database
        must then have the same numbers.
        """
        body = None
        if partitions is not None or partition_depth is not None:
            body = json.dumps({"partitions": partitions, "partition_depth": partition_depth}).encode()
        call = Call("PUT", "", {}, JSON, body, effect="the database may have been created")
        await self._transport.fetch(call, lambda _, created: json.loads(created)["id"])

    async def get(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Returns the key's winning value, or None if it is absent."""
        return await self._get("GET", key, options)

    async def head(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Like `get`, but leaves the value empty and does not transfer it."""
        return await self._get("HEAD", key, options)

    async def _get(self, method: str, key: str, options: ReadOptions) -> Entry | None:
        def parse(headers: Headers, body: bytes) -> Entry:
            expires = int(headers["kvdb-expires-ms"]) if "kvdb-expires-ms" in headers else None
            size = len(body) or int(headers.get("content-length", 0))
            value, siblings = body if method == "GET" else b"", int(headers.get("kvdb-siblings", 1))
            dot, written = headers["kvdb-dot"], decode_time(headers.get("kvdb-stamp"))
            return Entry(normal_key(key), value, dot, expires, size=size, siblings=siblings, time=written)

        call = Call(method, "keys", {"key": checked_key(key), **option_params(options, ReadOptions)})
        try:
            return await self._transport.fetch(call, parse)
        except Error as error:
            if error.code == "key_not_found":
                return None
            raise

    async def get_many(self, keys: Iterable[str], **options: Unpack[ReadOptions]) -> Sequence[Entry | None]:
        """Returns what `get` would for each key, in order and in few requests. The values do not form a snapshot."""
        if isinstance(keys, str):
            raise TypeError("keys must be a sequence of keys, not one str")
        names, params = [checked_key(key) for key in keys], option_params(options, ReadOptions)
        entries: list[Entry | None] = []

        def decode(key: str, result: Any) -> Entry | None:
            if "error" in result:
                raise from_problem(result["error"])
            return None if "absent" in result else decode_entry(key, result["found"])

        def parse(_: Headers, body: bytes) -> Sequence[Entry | None]:
            # Large values end the results early.
            if not (results := json.loads(body)["results"]):
                raise ValueError("no results")
            return [decode(page[index], result) for index, result in enumerate(results)]

        while page := names[len(entries) : len(entries) + MAX_MANY_ITEMS]:
            call = Call("POST", "get-many", params, JSON, json.dumps({"keys": page}).encode())
            entries += await self._transport.fetch(call, parse)
        return entries

    async def siblings(self, key: str, **options: Unpack[ReadOptions]) -> Sequence[Entry]:
        """Returns the key's concurrent values, winner first."""

        def parse(_: Headers, body: bytes) -> Sequence[Entry]:
            records = json.loads(body)["siblings"]
            return [decode_entry(key, record | {"siblings": len(records)}) for record in records]

        call = Call("GET", "siblings", {"key": checked_key(key), **option_params(options, ReadOptions)})
        return await self._transport.fetch(call, parse)

    async def conflicts(
        self, prefix: str = "/", *, after: str | None = None, limit: int | None = None, **options: Unpack[ReadOptions]
    ) -> AsyncIterator[Entry]:
        """Like `list`, but yields only the keys whose siblings differ in their bytes or expiry.

        Each entry is its key's winner. `siblings` returns all values with their authors, and `resolve` merges them.
        """
        with closing(self._conflicts(prefix, after, limit, options)) as listing:
            while not listing.done:
                for entry in await listing.next_page():
                    yield entry

    def _conflicts(self, prefix: str, after: str | None, limit: int | None, options: ReadOptions) -> Listing:
        params = {"prefix": checked_key(prefix), "after": after, **option_params(options, ReadOptions)}
        return Listing(self._transport, "conflicts", params, None, limit, paged=False)

    async def list(
        self, prefix: str = "/", *, after: str | None = None, reverse: bool = False, **options: Unpack[ListOptions]
    ) -> AsyncIterator[Entry]:
        """Yields the entries below a prefix in key order, from one snapshot of the database or of each partition.

        The entries are streamed. If the server fails after the first was yielded, the iteration raises `Error`, unless it
        is `paged`. Close or drop an iterator that you do not finish.
        """
        with closing(self._listing(prefix, after, reverse, options)) as listing:
            while not listing.done:
                for entry in await listing.next_page():
                    yield entry

    def _listing(self, prefix: str, after: str | None, reverse: bool, options: ListOptions) -> Listing:
        params = option_params(options, ListOptions)
        start, limit, paged = params.pop("start", None), params.pop("limit", None), params.pop("paged", False)
        delimiter = "/" if options.get("delimiter") else None
        params.update(prefix=checked_key(prefix), after=after, reverse=reverse, delimiter=delimiter)
        return Listing(self._transport, "list", params, start, limit, paged)

    async def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_match: str | None = None,
        seen: Sequence[str] | None = None,
        **options: Unpack[WriteOptions],
    ) -> Written:
        """Writes a value. `if_match` is the dot that the winner must have; `seen` limits which siblings it replaces."""
        params = {"key": checked_key(key), "ttl_ms": ttl_ms(ttl), "seen": seen_param(seen)}
        return await self._write("PUT", "keys", params, condition(if_match, if_absent), to_bytes(value), options)

    async def delete(
        self,
        key: str,
        *,
        if_match: str | None = None,
        seen: Sequence[str] | None = None,
        **options: Unpack[WriteOptions],
    ) -> bool:
        """Deletes a key, and returns whether it had a value."""
        params = {"key": checked_key(key), "seen": seen_param(seen)}
        return (await self._write("DELETE", "keys", params, condition(if_match), None, options)).dot is not None

    async def touch(
        self, key: str, ttl: Duration | None, *, if_match: str | None = None, **options: Unpack[WriteOptions]
    ) -> bool:
        """Sets a new time to live, or removes it with None, and returns whether the key had a value. Its dot stays."""
        params = {"key": checked_key(key), "ttl_ms": ttl_ms(ttl), "no_ttl": ttl is None}
        return (await self._write("PATCH", "keys", params, condition(if_match), None, options)).dot is not None

    async def counter(self, key: str, **options: Unpack[ReadOptions]) -> int:
        """Returns a counter's value, which is 0 before the first add."""
        call = Call("GET", "counters", {"key": checked_key(key), **option_params(options, ReadOptions)})
        return await self._transport.fetch(call, lambda _, body: int(json.loads(body)["value"]))

    async def add(self, key: str, amount: int, **options: Unpack[WriteOptions]) -> Written:
        """Adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count.

        The result has no sum, since other nodes may be adding too. For unique numbers, use `update`.
        """
        if isinstance(amount, bool) or not isinstance(amount, int):
            raise TypeError(f"the amount must be an int, not {type(amount).__name__}")
        body = json.dumps({"add": amount}).encode()
        return await self._write("POST", "counters", {"key": checked_key(key)}, JSON, body, options)

    async def batch(self, ops: Iterable[Put | Delete], **options: Unpack[WriteOptions]) -> Written:
        """Applies all ops atomically, or none if a condition fails."""
        body = json.dumps({"ops": [encode_op(op) for op in ops]}).encode()
        return await self._write("POST", "batch", {}, JSON, body, options)

    async def write_many(
        self, ops: Iterable[Put | Delete], *, durability: str | None = None, deadline: Duration | None = None
    ) -> Sequence[Written]:
        """Applies any number of ops in few requests, neither atomically nor in order.

        If any op fails, it raises an `Error` whose `results` has the result or error of each op. That is a `MaybeWritten`
        unless no op was written.
        """
        params = option_params(WriteOptions(durability=durability, deadline=deadline), WriteOptions)
        return await write_all(self._transport, [Write(op, new_request()) for op in ops], params)

    async def delete_prefix(self, prefix: str) -> int:
        """Deletes the keys below a prefix, and returns their number. A failed call may have deleted some of them."""
        params, effect = {"prefix": checked_key(prefix)}, "some keys may have been deleted"
        call = Call("POST", "delete-prefix", params, effect=effect, repeat="unless_written")
        return await self._transport.fetch(call, lambda _, body: int(json.loads(body)["deleted"]))

    async def _write(
        self,
        method: str,
        route: str,
        params: Params,
        headers: dict[str, str],
        body: bytes | None,
        options: WriteOptions,
    ) -> Written:
        request = options.get("request")
        headers = headers | (self._transport.name_process() if request is None else NO_PROCESS)
        if request is None:
            request = new_request()
        elif not re.fullmatch("[0-9a-f]{32}", request):
            raise ValueError(f"the request id {request!r} must be 32 lowercase hex digits")
        params = {**params, **option_params(options, WriteOptions), "request": request}
        return await self._transport.fetch(Call(method, route, params, headers, body), parse_written)

    async def update(
        self, key: str, change: Callable[[bytes | None], Value | None], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the winner with `change(value)` by compare-and-swap, and returns the new value.

        Siblings stay, unless a fleet has ordered them before the winner.

        `change` gets None for an absent key, and returns None to write nothing. It runs again whenever another write came
        first, up to 200 times. Without a `ttl`, the value keeps its expiry.
        """
        return await self._swap(Swap.of_winner(self, key, change, ttl))

    async def resolve(
        self, key: str, merge: Callable[[Sequence[Entry]], Value], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the key's siblings with `merge(siblings)`, as `update` does. Returns None if there is no conflict."""
        return await self._swap(Swap.of_siblings(self, key, merge, ttl))

    async def _swap(self, swap: Swap) -> bytes | None:
        while (value := swap.change(await swap.read())) is not None:
            if await swap.write(value):
                return to_bytes(value)
        return None


class Swap:
    """The steps of a compare-and-swap loop. They are separate so that `Client` can run `change` on the caller's thread."""

    def __init__(
        self,
        keys: Keys,
        key: str,
        count: int | None,
        change: Callable[[Sequence[Entry]], Value | None],
        ttl: Duration | None,
    ) -> None:
        ttl_ms(ttl)
        self.change = change
        self._keys, self._key, self._count, self._ttl = keys, key, count, ttl
        self._old: Sequence[Entry] = []
        self._attempts = 0
        self._pauses = backoff(0.002, 0.25)

    @staticmethod
    def of_winner(keys: Keys, key: str, change: Callable[[bytes | None], Value | None], ttl: Duration | None) -> Swap:
        return Swap(keys, key, 1, lambda old: change(old[0].value if old else None), ttl)

    @staticmethod
    def of_siblings(keys: Keys, key: str, merge: Callable[[Sequence[Entry]], Value], ttl: Duration | None) -> Swap:
        def change(old: Sequence[Entry]) -> bytes | None:
            is_conflict = len({(entry.value, entry.expires_ms) for entry in old}) > 1
            return to_bytes(merge(old)) if is_conflict else None

        return Swap(keys, key, None, change, ttl)

    async def read(self) -> Sequence[Entry]:
        self._old = tuple((await self._keys.siblings(self._key))[: self._count])
        return self._old

    async def write(self, value: Value) -> bool:
        """Returns False, after a pause, if another write came first."""
        dots = [entry.dot for entry in self._old]
        lifetime = {"ttl_ms": ttl_ms(self._ttl), "keep_ttl": self._ttl is None}
        params = {"key": checked_key(self._key), "seen": seen_param(dots), **lifetime}
        headers = condition(dots[0] if dots else None, not dots)
        try:
            await self._keys._write("PUT", "keys", params, headers, to_bytes(value), {})
        except ConditionFailed:
            self._attempts += 1
            if self._attempts == MAX_SWAP_ATTEMPTS:
                raise
            await asyncio.sleep(next(self._pauses))
            return False
        return True
