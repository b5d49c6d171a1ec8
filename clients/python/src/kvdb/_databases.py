"""A watch of all databases that match a pattern."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import aclosing, closing
from dataclasses import dataclass
from typing import Any, Literal, Self, get_args

from ._errors import Error
from ._model import decode_value
from ._server import Response
from ._transport import JSON, PARSE_ERRORS, Call, Params, Transport, backoff, when_dropped
from ._watch import MAX_QUEUED_EVENTS, event_stream, log, messages

Kind = Literal["put", "delete", "reset", "listed", "dropped", "unavailable", "ready", "checkpoint"]


@dataclass(frozen=True, slots=True)
class DatabaseEvent:
    """A notification from a watch of many databases.

    After `reset` or `dropped`, discard what earlier events built for that database. `reset` begins a listing and `listed`
    ends it. An `unavailable` database is retried, and `error` gives the cause. A `put` omits a value over 64 KiB.

    Two events have no database. After `ready`, every change is reported. `checkpoint` is a good time to save the cursors.
    """

    kind: Kind
    key: str = ""
    value: bytes | None = None
    dot: str | None = None
    expires_ms: int | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Update:
    """An event, a new cursor, or both."""

    database: str
    event: DatabaseEvent | None
    cursor: str | None

    @classmethod
    def parse(cls, kind: Any, data: Any) -> Self:
        value = decode_value(data) if "value" in data else None
        error = data["error"]["detail"] if "error" in data else None
        event = DatabaseEvent(kind, data.get("key", ""), value, data.get("dot"), data.get("expires_ms"), error)
        return cls(data.get("database", ""), event if kind in get_args(Kind) else None, data.get("cursor"))

    def apply(self, cursors: dict[str, str]) -> None:
        if self.cursor is not None:
            cursors[self.database] = self.cursor
        elif self.event and self.event.kind == "dropped":
            cursors.pop(self.database, None)


class Receiver:
    """The task of a watch. It does not refer to its `AsyncDatabasesWatch`, so that dropping that can end it."""

    def __init__(self, transport: Transport, params: Params, cursors: Mapping[str, str]) -> None:
        self._transport = transport
        self._params = dict(params)
        # These include the queued updates.
        self._cursors = dict(cursors)
        self.updates: asyncio.Queue[Update] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self.changed = asyncio.Event()

    async def connect(self) -> Response:
        body = json.dumps({"cursors": self._cursors}).encode()
        return await self._transport.send(Call("POST", "/v1/watch", self._params, JSON, body), event_stream)

    async def run(self, response: Response) -> None:
        while True:
            with closing(response):
                await self._receive(response)
            self._transport.fail_over(response.server)
            for pause in backoff(0.1, 1):
                await asyncio.sleep(pause)
                try:
                    response = await self.connect()
                    break
                except Error as error:
                    if not error.retry:
                        raise
                    log.warning("a watch cannot reconnect, and keeps trying: %s", error)

    async def _receive(self, response: Response) -> None:
        try:
            async with aclosing(messages(response)) as stream:
                async for fields in stream:
                    kind = fields.get("event")
                    if kind in ("end", "error"):
                        return
                    if kind == "ready":
                        self._params["from"] = "list"
                    update = Update.parse(kind, json.loads(fields.get("data", "{}")))
                    update.apply(self._cursors)
                    await self.updates.put(update)
                    self.changed.set()
        except OSError:
            return
        except PARSE_ERRORS as error:
            url = response.server.url
            raise Error(f"invalid event from {url} ({error!r}); check that it is a kvdb node") from error


class AsyncDatabasesWatch:
    """An asynchronous iterator of `(database, event)`. It reconnects for as long as failures are temporary."""

    def __init__(self, transport: Transport, params: Params, cursors: Mapping[str, str]) -> None:
        self._transport = transport
        self._receiver = Receiver(transport, params, cursors)
        self._cursors = dict(cursors)
        self._closed = False

    async def _open(self) -> Self:
        response, changed = await self._receiver.connect(), self._receiver.changed
        self._task = self._transport.spawn(self._receiver.run(response))
        # The task may be cancelled before its first step.
        self._task.add_done_callback(lambda _: response.close())
        self._task.add_done_callback(lambda _: changed.set())
        when_dropped(self, self._task.get_loop(), self._task.cancel)
        return self

    @property
    def cursors(self) -> dict[str, str]:
        """A copy of the position after the events that were returned. Save it only once those are processed."""
        return self._cursors.copy()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[str, DatabaseEvent]:
        self._transport.check_process()
        while not self._closed and not self._task.cancelled():
            while not self._receiver.updates.empty():
                update = self._receiver.updates.get_nowait()
                update.apply(self._cursors)
                if update.event:
                    return update.database, update.event
            if self._task.done():
                self._task.result()
            self._receiver.changed.clear()
            await self._receiver.changed.wait()
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration."""
        self._closed = True
        await self._transport.stop(self._task)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
