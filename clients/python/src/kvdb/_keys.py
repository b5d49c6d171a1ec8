"""Reads and writes of keys."""

import asyncio
import json
import re
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Any, TypedDict, Unpack

import httpx

from ._errors import ConditionFailed, Error
from ._model import (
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
    encode_op,
    seconds,
    to_bytes,
    ttl_ms,
)
from ._transport import Call, Params, Transport, backoff

MAX_SWAP_ATTEMPTS = 200


class ReadOptions(TypedDict, total=False):
    stale: bool
    """Read one holder's copy, without a quorum check."""
    confirmed: bool
    """Return only what is on a write quorum."""
    at: str | None
    """First wait for the write with this dot."""
    deadline: Duration | None
    """In a fleet, how long a member works on each attempt."""


class WriteOptions(TypedDict, total=False):
    request: str | None
    """The request id, 32 hex digits; by default a new one. An error's outcome covers only the attempts of its own call."""
    durability: str | None
    """Such as `require(3)` or `local`; by default the database's."""
    deadline: Duration | None
    """In a fleet, how long a member works on each attempt."""


def new_request() -> str:
    # A server indexes ids that begin with the time much more cheaply than random ones.
    return f"{time.time_ns() // 1000:016x}{secrets.token_hex(8)}"


def option_params(options: ReadOptions | WriteOptions, kind: type) -> dict[str, Any]:
    if unknown := options.keys() - kind.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    params: dict[str, Any] = dict(options)
    if (deadline := params.pop("deadline", None)) is not None:
        params["deadline_ms"] = round(seconds("deadline", deadline, 0.1, 60) * 1000)
    return params


def condition(if_match: str | None, if_absent: bool = False) -> dict[str, str]:
    if if_match is None:
        return {"if-none-match": "*"} if if_absent else {}
    if if_absent:
        raise ValueError("if_absent and if_match are mutually exclusive")
    return {"if-match": f'"{checked_dot(if_match)}"'}


def seen_param(seen: Sequence[str] | None) -> str | None:
    return None if seen is None else ",".join(checked_dots(seen))


def parse_written(_: httpx.Headers, body: bytes) -> Written:
    result = json.loads(body)
    dot = None if result.get("op") == "absent" else result["dot"]
    return Written(dot, result.get("confirmed", True), result.get("durability"))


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
        call = Call("PUT", "", {}, {"content-type": "application/json"}, body)
        await self._transport.fetch(call, lambda _, created: json.loads(created)["id"])

    async def get(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Returns the key's winning value, or None if it is absent."""

        def parse(headers: httpx.Headers, body: bytes) -> Entry:
            expires = headers.get("kvdb-expires-ms")
            return Entry(key, body, headers["kvdb-dot"], None if expires is None else int(expires))

        call = Call("GET", "keys", {"key": checked_key(key), **option_params(options, ReadOptions)})
        try:
            return await self._transport.fetch(call, parse)
        except Error as error:
            if error.code == "key_not_found":
                return None
            raise

    async def siblings(self, key: str, **options: Unpack[ReadOptions]) -> Sequence[Entry]:
        """Returns the key's concurrent values, winner first."""
        call = Call("GET", "siblings", {"key": checked_key(key), **option_params(options, ReadOptions)})
        return await self._transport.fetch(
            call, lambda _, body: [decode_entry(key, record) for record in json.loads(body)["siblings"]]
        )

    async def list(
        self, prefix: str = "/", *, after: str | None = None, reverse: bool = False, **options: Unpack[ReadOptions]
    ) -> AsyncIterator[Entry]:
        """Yields the entries below a prefix in key order. Each page of up to 1,000 is read from its own snapshot."""
        while True:
            entries, after = await self._page(prefix, after, reverse, options)
            for entry in entries:
                yield entry
            if after is None:
                return

    async def _page(
        self, prefix: str, after: str | None, reverse: bool, options: ReadOptions
    ) -> tuple[Sequence[Entry], str | None]:
        def parse(_: httpx.Headers, body: bytes) -> tuple[Sequence[Entry], str | None]:
            page = json.loads(body)
            return [decode_entry(record["key"], record) for record in page["keys"]], page["next"]

        params = {"prefix": checked_key(prefix), "after": after, "reverse": reverse}
        return await self._transport.fetch(
            Call("GET", "list-page", params | option_params(options, ReadOptions)), parse
        )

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

    async def batch(self, ops: Iterable[Put | Delete], **options: Unpack[WriteOptions]) -> Written:
        """Applies all ops atomically, or none if a condition fails."""
        body = json.dumps({"ops": [encode_op(op) for op in ops]}).encode()
        return await self._write("POST", "batch", {}, {"content-type": "application/json"}, body, options)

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
        if request is None:
            request = new_request()
        elif not re.fullmatch("[0-9a-f]{32}", request):
            raise ValueError(f"the request id {request!r} must be 32 lowercase hex digits")
        params = {**params, **option_params(options, WriteOptions), "request": request}
        return await self._transport.fetch(Call(method, route, params, headers, body), parse_written)

    async def update(
        self, key: str, change: Callable[[bytes | None], Value | None], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the winner with `change(value)` by compare-and-swap, and returns the new value. Other siblings stay.

        `change` gets None for an absent key, and returns None to write nothing. It runs again whenever another write came
        first, up to 200 times. Without a `ttl`, the value keeps its expiry.
        """
        return await self._swap(Swap.of_winner(self, key, change, ttl))

    async def resolve(
        self, key: str, merge: Callable[[Sequence[Entry]], Value], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the key's siblings with `merge(siblings)`, as `update` does. Returns None if there is no conflict."""
        return await self._swap(Swap.of_siblings(self, key, merge, ttl))

    async def _swap(self, swap: "Swap") -> bytes | None:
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
    def of_winner(keys: Keys, key: str, change: Callable[[bytes | None], Value | None], ttl: Duration | None) -> "Swap":
        return Swap(keys, key, 1, lambda old: change(old[0].value if old else None), ttl)

    @staticmethod
    def of_siblings(keys: Keys, key: str, merge: Callable[[Sequence[Entry]], Value], ttl: Duration | None) -> "Swap":
        return Swap(keys, key, None, lambda old: to_bytes(merge(old)) if len(old) > 1 else None, ttl)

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
