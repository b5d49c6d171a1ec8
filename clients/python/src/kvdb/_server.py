"""One server's connections and failure detection.

Silence alone does not distinguish a frozen server from a slow call. While a call waits, the client probes `/healthz`, and
abandons the call only if that goes unanswered too.
"""

import asyncio
import math
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any
from urllib.parse import quote, urlsplit

import h11

from ._connection import Connection, Host
from ._naming import MemberProcess

Headers = Mapping[str, str]
Pieces = Callable[[], Awaitable[bytes]]
"""Returns the next piece of a body, which is empty only at its end."""

PROBE_AFTER = 0.6
# Silence is counted in ticks, so that a blocked event loop is not mistaken for a frozen server.
PROBE_TICK = 0.125
# On a slow link, a probe queues behind the call's upload. Each step of this size adds one probe timeout.
UPLOAD_STEP_BYTES = 32 << 10
MAX_UPLOAD_PROBE_TIMEOUT = 12.0
# Above the longest deadline of a server, and three keep-alives of a watch.
RESPONSE_TIMEOUT = 75.0
MAX_BODY_BYTES = 64 << 20
# After a burst, the rest are closed.
MAX_IDLE_CONNECTIONS = 32


@dataclass(eq=False)
class Wait:
    timeout: asyncio.Timeout
    since: float
    max_silence: float
    silence: float = 0

    def abort(self) -> None:
        if not self.timeout.expired():
            self.timeout.reschedule(0)


class Server:
    """One server, and the calls that wait for it. They share one probe."""

    def __init__(
        self,
        url: str,
        tls: ssl.SSLContext | None,
        probe_timeout: float,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        fail_over: Callable[[Server], None],
    ) -> None:
        if re.match("[^/]*//[^/]*@", url):
            raise ValueError("a server's URL cannot contain credentials; pass a token")
        try:
            parsed = urlsplit(url)
            name, port = (parsed.hostname or "").encode("idna").decode(), parsed.port
        except ValueError as error:
            raise ValueError(f"the server {url!r} is malformed: {error}") from None
        if parsed.scheme not in ("http", "https") or not re.fullmatch("[!-~]+", name) or "?" in url or "#" in url:
            raise ValueError(f"the server {url!r} must be a URL such as http://127.0.0.1:7070")
        self.url = url.rstrip("/")
        self.process = MemberProcess()
        self._tls = tls if parsed.scheme == "https" else None
        self._host = Host(name, (443 if self._tls else 80) if port is None else port)
        self._authority = (f"[{name}]" if ":" in name else name) + ("" if port is None else f":{port}")
        self._base = quote(parsed.path.rstrip("/"), safe="/%:@!$&'()*+,;=")
        self._probe_timeout, self._spawn, self._fail_over = probe_timeout, spawn, fail_over
        self._idle: list[Connection] = []
        self._owns_idle = True
        self._waits: set[Wait] = set()
        # When the first wait began that was cancelled since the last probe. Without it, callers with short timeouts
        # would never leave a frozen server.
        self._abandoned = math.inf
        self._monitor: asyncio.Task[None] | None = None
        self._closed = False

    def use_connections_of(self, owner: Server) -> None:
        """Shares the idle connections of another client of this server, which closes them."""
        self._idle = owner._idle
        self._owns_idle = False

    async def send(self, method: str, target: str, headers: Headers, body: bytes | None, limit: float) -> Response:
        """Nothing was sent if this fails. The caller must close the response.

        Without a `body`, the request continues in `Response.send_body`. `limit` ends each later wait, even if the server
        responds to probes.
        """
        if not self._host.known:
            # A slow name server says nothing about this server.
            async with self.guard(math.inf):
                await self._host.resolve()
        async with self.guard():
            connection = await self._send(method, target, headers, body)
        return Response(self, connection, len(body or b""), limit)

    def max_silence(self, uploaded: int) -> float:
        return min(self._probe_timeout * (1 + uploaded // UPLOAD_STEP_BYTES), MAX_UPLOAD_PROBE_TIMEOUT)

    async def _send(self, method: str, target: str, headers: Headers, body: bytes | None) -> Connection:
        fields = [("host", self._authority), *headers.items()]
        if body is None:
            fields.append(("transfer-encoding", "chunked"))
        elif method not in ("GET", "HEAD"):
            fields.append(("content-length", str(len(body))))
        request = h11.Request(method=method, target=self._base + target, headers=fields)
        while self._idle and not self._idle[-1].is_reusable():
            self._idle.pop().close()
        connection = self._idle.pop() if self._idle else await Connection.open(self._host, self._tls)
        rest = [] if body is None else [h11.Data(body), h11.EndOfMessage()]
        connection.send(request, *rest)
        return connection

    def release(self, connection: Connection) -> None:
        if not self._closed and connection.finish():
            self._idle.append(connection)
        else:
            connection.close()

    def close(self) -> None:
        """Closes the idle connections, and makes every wait time out."""
        self._closed = True
        for wait in self._waits:
            wait.abort()
        while self._owns_idle and self._idle:
            self._idle.pop().close()

    @asynccontextmanager
    async def guard(self, max_silence: float = 0, limit: float = RESPONSE_TIMEOUT) -> AsyncIterator[None]:
        """Raises `TimeoutError` in place of waiting for a frozen server."""
        async with asyncio.timeout(0 if self._closed else limit) as timeout:
            if self._monitor is None or self._monitor.done():
                self._monitor = self._spawn(self._probe_while_waiting())
            wait = Wait(timeout, monotonic(), max(max_silence, self._probe_timeout))
            self._waits.add(wait)
            try:
                yield
            except asyncio.CancelledError:
                if not timeout.expired():
                    self._abandoned = min(self._abandoned, wait.since)
                raise
            finally:
                self._waits.remove(wait)

    async def _probe_while_waiting(self) -> None:
        probed = 0.0
        while (oldest := min([self._abandoned, *(wait.since for wait in self._waits)])) < math.inf:
            if (delay := max(oldest, probed) + PROBE_AFTER - monotonic()) > 0:
                await asyncio.sleep(delay)
                self._trim_idle()
                continue
            abandoned, self._abandoned = self._abandoned < math.inf, math.inf
            probe = self._spawn(self._probe())
            try:
                await self._count_silence(probe, abandoned)
            finally:
                probe.cancel()
            probed = monotonic()
        self._trim_idle()

    def _trim_idle(self) -> None:
        while len(self._idle) > MAX_IDLE_CONNECTIONS:
            self._idle.pop(0).close()

    async def _count_silence(self, probe: asyncio.Task[None], abandoned: bool) -> None:
        silence = 0.0
        while silence < max((wait.max_silence for wait in self._waits), default=self._probe_timeout):
            await asyncio.wait([probe], timeout=PROBE_TICK)
            for wait in self._waits:
                wait.silence = 0 if probe.done() else wait.silence + PROBE_TICK
                if wait.silence >= wait.max_silence:
                    wait.abort()
            if probe.done():
                return
            silence += PROBE_TICK
            if abandoned and silence >= self._probe_timeout:
                self._fail_over(self)

    async def _probe(self) -> None:
        # A refusal is a sign of life: a server that shuts down stops listening, but finishes its requests.
        with suppress(OSError):
            connection = await self._send("GET", "/healthz", {}, b"")
            try:
                while not isinstance(event := connection.next_event(), h11.EndOfMessage):
                    if event is None:
                        await connection.receive()
            finally:
                self.release(connection)


class Response:
    """Owns a connection until it is closed. Each wait has its own guard, so that progress counts as a sign of life."""

    def __init__(self, server: Server, connection: Connection, uploaded: int, limit: float) -> None:
        self.server = server
        self.status = 0
        self.headers: Headers = {}
        self._connection = connection
        self._uploaded = uploaded
        self._limit = limit
        self._closed = False

    def _guard(self) -> AbstractAsyncContextManager[None]:
        return self.server.guard(self.server.max_silence(self._uploaded), self._limit)

    async def send_body(self, pieces: Pieces) -> None:
        """Streams the request's body, until it ends or the server interrupts it."""
        while True:
            piece = await pieces()
            if self._connection.is_interrupted:
                return
            if not piece:
                self._connection.send(h11.EndOfMessage())
                return
            self._connection.send(h11.Data(piece))
            self._uploaded += len(piece)
            async with self._guard():
                await self._connection.drain()

    async def _next(self) -> h11.Event:
        while (event := self._connection.next_event()) is None:
            async with self._guard():
                await self._connection.receive()
        return event

    async def read_head(self) -> None:
        while not isinstance(head := await self._next(), h11.Response):
            pass
        self.status = head.status_code
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}

    async def read_chunk(self) -> bytes | None:
        event = await self._next()
        return bytes(event.data) if isinstance(event, h11.Data) else None

    async def read_body(self) -> bytes:
        body = bytearray()
        with closing(self):
            while (chunk := await self.read_chunk()) is not None:
                body += chunk
                if len(body) > MAX_BODY_BYTES:
                    raise ValueError(f"more than {MAX_BODY_BYTES} bytes")
        return bytes(body)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self.server.release(self._connection)
