"""Watches that resume at any server, and a local map that one keeps current."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import aclosing, closing
from typing import Any, Self

from ._errors import Error, from_problem
from ._keys import Keys
from ._model import Event, decode_value, normal_key
from ._server import MAX_BODY_BYTES, Response
from ._transport import PARSE_ERRORS, Call, Params, Transport, backoff, when_dropped

MAX_QUEUED_EVENTS = 64
log = logging.getLogger("kvdb")


async def event_stream(response: Response) -> Response:
    if not response.headers.get("content-type", "").startswith("text/event-stream"):
        raise ValueError("not an event stream")
    return response


async def messages(response: Response) -> AsyncGenerator[dict[str, str]]:
    """Yields the fields of each complete server-sent event."""
    rest = b""
    fields: dict[str, str] = {}
    while (chunk := await response.read_chunk()) is not None:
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


class Follower:
    """The task of a watch. It does not refer to its `AsyncWatch`, so that dropping that can end it."""

    def __init__(self, transport: Transport, params: Params, start: str) -> None:
        self._transport = transport
        self._params = params
        self._from = start
        self.events: asyncio.Queue[Event] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self.changed = asyncio.Event()
        self.on_connection: Callable[[bool], None] = lambda _: None

    async def start(self) -> asyncio.Task[None]:
        response = await self._connect()
        task = self._transport.spawn(self._run(response))
        # The task may be cancelled before its first step.
        task.add_done_callback(lambda _: response.close())
        task.add_done_callback(lambda _: self.changed.set())
        return task

    async def _connect(self) -> Response:
        try:
            return await self._transport.send(Call("GET", "watch", {**self._params, "from": self._from}), event_stream)
        except Error as error:
            if error.code != "too_old" or self._from == "list":
                raise
        await self._reset()
        return await self._connect()

    async def _reset(self) -> None:
        self._from = "list"
        await self._emit(Event("reset"))

    async def _emit(self, event: Event) -> None:
        await self.events.put(event)
        self.changed.set()

    async def _run(self, response: Response) -> None:
        while True:
            self.on_connection(True)
            with closing(response):
                await self._follow(response)
            self.on_connection(False)
            for pause in backoff(0.1, 1):
                await asyncio.sleep(pause)
                try:
                    response = await self._connect()
                    break
                except Error as error:
                    if not error.retry:
                        raise
                    log.warning("a watch cannot reconnect, and keeps trying: %s", error)

    async def _follow(self, response: Response) -> None:
        """Emits the events of one connection, and leaves the position to resume from."""
        server = response.server
        try:
            async with aclosing(messages(response)) as stream:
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
                        await self._emit(Event(kind, key, value, dot, expires_ms, cursor, data.get("siblings", 0)))
        except OSError:
            self._transport.fail_over(server)
        except PARSE_ERRORS as error:
            raise Error(f"invalid event from {server.url} ({error!r}); check that it is a kvdb node") from error
        if self._from in ("now", "list"):
            await self._reset()


class AsyncWatch:
    """An asynchronous iterator of events. It reconnects for as long as failures are temporary, and raises any other."""

    def __init__(self, transport: Transport, params: Params, start: str) -> None:
        self._transport = transport
        self._follower = Follower(transport, params, start)
        self._closed = False

    async def _open(self) -> Self:
        self._task = await self._follower.start()
        when_dropped(self, self._task.get_loop(), self._task.cancel)
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        self._transport.check_process()
        while not self._closed and not self._task.cancelled():
            if not self._follower.events.empty():
                return self._follower.events.get_nowait()
            if self._task.done():
                self._task.result()
            self._follower.changed.clear()
            await self._follower.changed.wait()
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration."""
        self._closed = True
        await self._transport.stop(self._task)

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
        return self._current()[normal_key(key) if isinstance(key, str) else key]

    def __len__(self) -> int:
        return len(self._current())

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def items(self) -> ItemsView[str, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()


class Mirror:
    """The task of a local map. Like `Follower`, it does not refer to its owner."""

    def __init__(self, keys: Keys, prefix: str) -> None:
        self._keys = keys
        self._prefix = prefix
        self.values: dict[str, bytes] = {}
        self.listed = asyncio.Event()
        self.version = 0
        self.changed = asyncio.Event()
        self.stale = True
        self._is_connected = self._is_complete = False

    def notify(self) -> None:
        self.version += 1
        self.changed.set()
        self.changed.clear()

    def _set_state(self, is_connected: bool, is_complete: bool) -> None:
        self._is_connected, self._is_complete = is_connected, is_complete
        was_stale, self.stale = self.stale, not (is_connected and is_complete)
        if self.stale != was_stale:
            self.notify()

    async def run(self) -> None:
        while True:
            watch = AsyncWatch(self._keys._transport, {"prefix": self._prefix}, "list")
            watch._follower.on_connection = lambda is_connected: self._set_state(is_connected, self._is_complete)
            try:
                async with await watch._open():
                    await self._apply(watch)
            except Error as error:
                if not error.retry or not self.listed.is_set():
                    raise
                log.warning("the map of %s is out of date, and keeps trying: %s", self._prefix, error)
            finally:
                self._set_state(False, False)
            await asyncio.sleep(1)

    async def _apply(self, watch: AsyncWatch) -> None:
        # Readers see a listing only once it is complete.
        values: dict[str, bytes] = {}
        async for event in watch:
            if event.kind == "reset":
                values = {}
            elif event.kind == "listed":
                self.values = values
                self.listed.set()
            elif event.value is not None:
                values[event.key] = event.value
            elif event.kind == "put" and (entry := await self._keys.get(event.key, at=event.dot)):
                values[event.key] = entry.value
            else:
                values.pop(event.key, None)
            self._set_state(self._is_connected, values is self.values)
            if self._is_complete:
                self.notify()


class AsyncLocalMap(View):
    """The values below a prefix, by their full keys.

    During an outage it keeps its last contents. Once it is closed or has failed for good, reads raise `Error`.
    """

    def __init__(self, keys: Keys, prefix: str) -> None:
        self._transport = keys._transport
        self._mirror = Mirror(keys, prefix)

    async def _open(self) -> Self:
        self._transport.check_process()
        listed, notify = self._mirror.listed, self._mirror.notify
        self._task = self._transport.spawn(self._mirror.run())
        self._task.add_done_callback(lambda _: listed.set())
        self._task.add_done_callback(lambda _: notify())
        when_dropped(self, self._task.get_loop(), self._task.cancel)
        try:
            await listed.wait()
            self._current()
        except BaseException:
            self._task.cancel()
            raise
        return self

    def _current(self) -> dict[str, bytes]:
        self._transport.check_process()
        if self._task.cancelled():
            raise Error("the map is closed")
        if self._task.done():
            self._task.result()
        return self._mirror.values

    @property
    def stale(self) -> bool:
        """Whether the map has lost its server, or is listing again. Even a connected map lags behind the latest writes."""
        return self._mirror.stale or self._transport.forked

    @property
    def version(self) -> int:
        """A number that rises whenever the contents or `stale` may have changed. Read it before the contents."""
        return self._mirror.version

    async def wait_changed(self, version: int) -> int:
        """Waits until `version` is no longer the map's, and returns the new one."""
        while True:
            self._current()
            if self.version != version:
                return self.version
            await self._mirror.changed.wait()

    async def close(self) -> None:
        """Stops the map's watch."""
        await self._transport.stop(self._task)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
