"""Watches that resume at any server, and a local map that one keeps current."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, ItemsView, Iterator, Mapping, ValuesView
from contextlib import aclosing
from typing import Any, Self

import httpx

from ._errors import Error, from_problem
from ._keys import Keys
from ._model import Event, decode_value
from ._transport import MAX_BODY_BYTES, NETWORK_ERRORS, PARSE_ERRORS, Call, Params, Server, Transport, backoff, stop

MAX_QUEUED_EVENTS = 64
log = logging.getLogger("kvdb")

Connection = tuple[Server, httpx.Response]


async def messages(server: Server, response: httpx.Response) -> AsyncGenerator[dict[str, str]]:
    """Yields the fields of each complete server-sent event."""
    chunks, rest = response.aiter_bytes(), b""
    fields: dict[str, str] = {}
    while True:
        async with server.guard():
            chunk = await anext(chunks, None)
        if chunk is None:
            return
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > MAX_BODY_BYTES:
            raise ValueError(f"a line has more than {MAX_BODY_BYTES} bytes")
        for line in lines:
            name, colon, value = line.decode().removesuffix("\r").partition(":")
            if name in ("event", "data", "id"):
                fields[name] = value.removeprefix(" ")
            elif not name and not colon:
                yield fields
                fields = {}


class AsyncWatch:
    """An asynchronous iterator of events. It reconnects for as long as failures are temporary, and raises any other."""

    def __init__(self, transport: Transport, params: Params, start: str) -> None:
        self._transport = transport
        self._params = params
        self._from = start
        self._events: asyncio.Queue[Event] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self._changed = asyncio.Event()
        self._closed = False

    async def _open(self) -> Self:
        self._task = self._transport.spawn(self._run(await self._connect()))
        self._task.add_done_callback(lambda _: self._changed.set())
        return self

    async def _connect(self) -> Connection:
        async def keep(server: Server, response: httpx.Response) -> Connection:
            if not response.headers.get("content-type", "").startswith("text/event-stream"):
                await response.aclose()
                raise ValueError("not an event stream")
            return server, response

        try:
            return await self._transport.send(Call("GET", "watch", {**self._params, "from": self._from}), keep)
        except Error as error:
            if error.code != "too_old" or self._from == "list":
                raise
        await self._reset()
        return await self._connect()

    async def _reset(self) -> None:
        self._from = "list"
        await self._emit(Event("reset"))

    async def _emit(self, event: Event) -> None:
        await self._events.put(event)
        self._changed.set()

    async def _run(self, connection: Connection) -> None:
        while True:
            await self._follow(*connection)
            for pause in backoff(0.1, 1):
                await asyncio.sleep(pause)
                try:
                    connection = await self._connect()
                    break
                except Error as error:
                    if not error.retry:
                        raise
                    log.warning("a watch cannot reconnect, and keeps trying: %s", error)

    async def _follow(self, server: Server, response: httpx.Response) -> None:
        """Emits the events of one connection, and leaves the position to resume from."""
        try:
            async with aclosing(response), aclosing(messages(server, response)) as stream:
                async for fields in stream:
                    kind: Any = fields.get("event")
                    data: Any = json.loads(fields["data"]) if kind else None
                    if kind == "reset":
                        self._from = "list"
                        break
                    if kind in ("end", "error"):
                        if kind == "end" or from_problem(data["error"]).code == "not_ready":
                            self._transport.fail_over(server)
                        break
                    if "id" in fields:
                        self._from = fields["id"] or "list"
                    if kind in ("put", "delete", "listed"):
                        value = decode_value(data) if "value" in data else None
                        key, dot, expires_ms = data.get("key", ""), data.get("dot"), data.get("expires_ms")
                        cursor = None if self._from in ("now", "list") else self._from
                        await self._emit(Event(kind, key, value, dot, expires_ms, cursor))
        except NETWORK_ERRORS:
            self._transport.fail_over(server)
        except PARSE_ERRORS as error:
            raise Error(f"invalid event from {server.url} ({error!r}); check that it is a kvdb node") from error
        if self._from in ("now", "list"):
            await self._reset()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._closed and not self._task.cancelled():
            if not self._events.empty():
                return self._events.get_nowait()
            if self._task.done():
                self._task.result()
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration."""
        self._closed = True
        await stop(self._task)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class View(Mapping[str, bytes]):
    """A mapping that another task or thread changes. Each iteration uses a copy."""

    def _current(self) -> dict[str, bytes]:
        raise NotImplementedError

    def snapshot(self) -> dict[str, bytes]:
        """A copy that does not change."""
        return self._current().copy()

    def __getitem__(self, key: str) -> bytes:
        return self._current()[key]

    def __len__(self) -> int:
        return len(self._current())

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def items(self) -> ItemsView[str, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()


class AsyncLocalMap(View):
    """The values below a prefix, by their full keys.

    During an outage it keeps its last contents. Once it is closed or has failed for good, reads raise `Error`.
    """

    def __init__(self, keys: Keys, prefix: str) -> None:
        self._keys = keys
        self._prefix = prefix
        self._values: dict[str, bytes] = {}
        self._listed = asyncio.Event()

    async def _open(self) -> Self:
        self._task = self._keys._transport.spawn(self._run())
        self._task.add_done_callback(lambda _: self._listed.set())
        try:
            await self._listed.wait()
            self._current()
        except BaseException:
            self._task.cancel()
            raise
        return self

    async def _run(self) -> None:
        while True:
            try:
                async with await AsyncWatch(self._keys._transport, {"prefix": self._prefix}, "list")._open() as watch:
                    await self._apply(watch)
            except Error as error:
                if not error.retry or not self._listed.is_set():
                    raise
                log.warning("the map of %s is out of date, and keeps trying: %s", self._prefix, error)
            await asyncio.sleep(1)

    async def _apply(self, watch: AsyncWatch) -> None:
        # Readers see a listing only once it is complete.
        values: dict[str, bytes] = {}
        async for event in watch:
            if event.kind == "reset":
                values = {}
            elif event.kind == "listed":
                self._values = values
                self._listed.set()
            elif event.value is not None:
                values[event.key] = event.value
            elif event.kind == "put" and (entry := await self._keys.get(event.key, at=event.dot)):
                values[event.key] = entry.value
            else:
                values.pop(event.key, None)

    def _current(self) -> dict[str, bytes]:
        if self._task.cancelled():
            raise Error("the map is closed")
        if self._task.done():
            self._task.result()
        return self._values

    async def close(self) -> None:
        """Stops the map's watch."""
        await stop(self._task)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
