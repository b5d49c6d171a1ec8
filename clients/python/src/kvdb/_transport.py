"""Requests, with failure detection, failover and retries.

Silence alone does not distinguish a frozen server from a slow call. While a call waits, the transport probes `/healthz`, and
abandons the server only if that goes unanswered too.
"""

import asyncio
import math
import random
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, TypeVar

import httpx

from ._errors import Error, MaybeWritten, final, from_response

T = TypeVar("T")
Params = Mapping[str, str | int | None]

PROBE_AFTER = 0.6
PROBE_TIMEOUT = 1.0
# Longer, because a false alarm fails the attempt with nowhere else to go.
SOLE_SERVER_PROBE_TIMEOUT = 6.0
# Above the longest deadline of a server, and three keep-alives of a watch.
RESPONSE_TIMEOUT = 75.0
MAX_BODY_BYTES = 64 << 20
# Further calls queue, so that a burst neither stalls the event loop nor uses up a server's connections.
MAX_CONCURRENT_CALLS = 32
# OSError includes timeouts and TLS failures.
NETWORK_ERRORS = (httpx.RequestError, OSError)
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError)


def backoff(first: float, longest: float) -> Iterator[float]:
    while True:
        yield first * random.uniform(0.5, 1)
        first = min(2 * first, longest)


async def read_body(response: httpx.Response) -> bytes:
    body = bytearray()
    try:
        async for chunk in response.aiter_bytes():
            body += chunk
            if len(body) > MAX_BODY_BYTES:
                raise ValueError(f"more than {MAX_BODY_BYTES} bytes")
    finally:
        await response.aclose()
    return bytes(body)


@dataclass(frozen=True)
class Call:
    """A request that any server can take. Every write has the parameter `request`, which makes it safe to repeat."""

    method: str
    route: str
    """Below the database; empty to create it."""
    params: Params
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    urgent: bool = False
    """The call does not queue behind others."""


class Server:
    """One server, and the calls that wait for it. They share one probe."""

    def __init__(self, url: str, transport: "Transport", probe_timeout: float) -> None:
        try:
            parsed = httpx.URL(url)
        except httpx.InvalidURL as error:
            raise ValueError(f"the server {url!r} is malformed: {error}") from None
        if parsed.userinfo:
            raise ValueError("a server's URL cannot contain credentials; pass a token")
        if parsed.scheme not in ("http", "https") or not parsed.host or "?" in url or "#" in url:
            raise ValueError(f"the server {url!r} must be a URL such as http://127.0.0.1:7070")
        if not 0 <= (parsed.port or 0) <= 65_535:
            raise ValueError(f"the port of the server {url!r} is out of range")
        self.url = url.rstrip("/")
        self._transport = transport
        self._probe_timeout = probe_timeout
        self._waiting: dict[asyncio.Timeout, float] = {}
        # When the first wait began that was cancelled since the last probe. Without it, callers with short timeouts
        # would never leave a frozen server.
        self._abandoned = math.inf
        self._monitor: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Raises `TimeoutError` in place of waiting for a frozen server."""
        async with asyncio.timeout(RESPONSE_TIMEOUT) as timeout:
            if self._monitor is None or self._monitor.done():
                self._monitor = self._transport.spawn(self._probe_while_waiting())
            self._waiting[timeout] = monotonic()
            try:
                yield
            except asyncio.CancelledError:
                if not timeout.expired():
                    self._abandoned = min(self._abandoned, self._waiting[timeout])
                raise
            finally:
                del self._waiting[timeout]

    async def _probe_while_waiting(self) -> None:
        probed = 0.0
        while (oldest := min(self._abandoned, next(iter(self._waiting.values()), math.inf))) < math.inf:
            if (delay := max(oldest, probed) + PROBE_AFTER - monotonic()) > 0:
                await asyncio.sleep(delay)
                continue
            self._abandoned = math.inf
            if await self._is_frozen():
                self._transport.fail_over(self)
                self.abort()
            probed = monotonic()

    def abort(self) -> None:
        """Makes every current wait time out."""
        for timeout in self._waiting:
            if not timeout.expired():
                timeout.reschedule(0)

    async def _is_frozen(self) -> bool:
        try:
            async with asyncio.timeout(self._probe_timeout):
                with self._transport.pool() as pool:
                    await read_body(await pool.handle_async_request(httpx.Request("GET", f"{self.url}/healthz")))
        except (*NETWORK_ERRORS, ValueError) as error:
            # A refusal is a sign of life: a server that shuts down stops listening, but finishes its requests.
            return isinstance(error, TimeoutError | httpx.TimeoutException)
        return False


class Transport:
    """The connections to one database through several servers, and the background tasks that use them."""

    def __init__(
        self,
        servers: str | Sequence[str],
        database: str,
        token: str | None,
        tls: ssl.SSLContext | None,
        retry_for: float,
    ) -> None:
        urls = [url.strip() for url in (servers.split(",") if isinstance(servers, str) else servers)]
        if not any(urls):
            raise ValueError("no server given; pass a URL such as http://127.0.0.1:7070")
        if not re.fullmatch(r"(?!\.)[A-Za-z0-9._-]{1,128}", database):
            raise ValueError(
                f"the database name {database!r} must be 1 to 128 of A-Z a-z 0-9 . _ -, without a leading dot"
            )
        if token and not re.fullmatch("[!-~]+", token):
            raise ValueError("the token must be printable ASCII without spaces or line breaks")
        probe_timeout = PROBE_TIMEOUT if len(urls) > 1 else SOLE_SERVER_PROBE_TIMEOUT
        self._servers = [Server(url, self, probe_timeout) for url in urls]
        self._current = 0
        self._base = f"/v1/databases/{database}/"
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        if len(urls) > 1:
            # Replaced by the id of the first fleet that responds. Servers of any other then refuse this client.
            self._headers["kvdb-fleet"] = "any"
        self._retry_for = retry_for
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._calls = 0
        self._closed = False
        if tls is None and any(url.lower().startswith("https:") for url in urls):
            tls = ssl.create_default_context()
        self._tls = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._pools: list[httpx.AsyncHTTPTransport] = []

    @contextmanager
    def pool(self) -> Iterator[httpx.AsyncHTTPTransport]:
        """Lends a connection pool to one request at a time. The connection of a watch stays in it afterwards.

        A shared pool offers each idle connection to all waiting requests, which makes concurrent calls very slow.
        """
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=None)
        pool = self._pools.pop() if self._pools else httpx.AsyncHTTPTransport(verify=self._tls, limits=limits)
        try:
            yield pool
        finally:
            self._pools.append(pool)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a task until it ends or the transport closes."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self._closed:
            task.cancel()
        return task

    async def close(self) -> None:
        self._closed = True
        await stop(*self._tasks)
        # Each call ends by itself, so that its error has the right outcome and request id.
        while self._calls:
            for server in self._servers:
                server.abort()
            await asyncio.sleep(0.01)
        while self._pools:
            await self._pools.pop().aclose()

    @property
    def has_other_members(self) -> bool:
        """Whether there are several servers, and they are known to be in a fleet."""
        return self._headers.get("kvdb-fleet", "any") != "any"

    def fail_over(self, failed: Server) -> None:
        """Moves to the next server, unless another call already has."""
        if self._servers[self._current] is failed:
            self._current = (self._current + 1) % len(self._servers)

    async def fetch(self, call: Call, parse: Callable[[httpx.Headers, bytes], T]) -> T:
        async def read(_: Server, response: httpx.Response) -> T:
            return parse(response.headers, await read_body(response))

        return await self.send(call, read)

    async def send(self, call: Call, read: Callable[[Server, httpx.Response], Awaitable[T]]) -> T:
        """Tries each server once, and then again with backoff while the failure is temporary and there is time."""
        self._calls += 1
        try:
            return await self._retry(call, read)
        finally:
            self._calls -= 1

    async def _retry(self, call: Call, read: Callable[[Server, httpx.Response], Awaitable[T]]) -> T:
        give_up, pauses, tried, unknown = monotonic() + self._retry_for, backoff(0.02, 1), 0, False
        while True:
            try:
                async with nullcontext() if call.urgent else self._slots:
                    server = self._servers[self._current]
                    with self.pool() as pool:
                        return await self._attempt(pool, server, call, read)
            except Error as error:
                unknown |= error.outcome != "not_written"
                tried += 1
                if error.code in ("not_ready", "closed") or (error.code is None and error.retry):
                    self.fail_over(server)
                    if tried < len(self._servers):
                        continue
                elif error.retry and self.has_other_members:
                    # Overload, a full disk or a lost link may affect only this member.
                    self.fail_over(server)
                pause, tried = next(pauses), 0
                if not error.retry or monotonic() + pause >= give_up:
                    request = call.params.get("request")
                    if unknown and not call.route:
                        message = f"{error}; the database may have been created"
                        raise MaybeWritten(message, error.code, "maybe_written", error.retry) from error.__cause__
                    raise final(error, None if request is None else str(request), unknown) from error.__cause__
            await asyncio.sleep(pause)

    async def _attempt(
        self,
        pool: httpx.AsyncHTTPTransport,
        server: Server,
        call: Call,
        read: Callable[[Server, httpx.Response], Awaitable[T]],
    ) -> T:
        if self._closed:
            raise Error("the client is closed")
        sent = False

        async def trace(step: str, _: object) -> None:
            nonlocal sent
            sent |= step.endswith("send_request_headers.started")

        try:
            request = httpx.Request(
                call.method,
                server.url + (self._base + call.route).removesuffix("/"),
                params={name: value for name, value in call.params.items() if value is not None},
                headers={**self._headers, **call.headers},
                content=call.body,
                extensions={"trace": trace},
            )
        except httpx.InvalidURL as error:
            raise ValueError(f"the key or another argument is too long: {error}") from None
        try:
            async with server.guard():
                response = await pool.handle_async_request(request)
                if self._headers.get("kvdb-fleet") == "any" and not response.is_server_error:
                    self._headers["kvdb-fleet"] = response.headers.get("kvdb-fleet", "any")
                if response.is_success:
                    return await read(server, response)
                raise from_response(server.url, response.status_code, await read_body(response))
        except NETWORK_ERRORS as error:
            cause = "it stopped responding" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
            if self._closed:
                raise Error("the client is closed", None, "maybe_written" if sent else "not_written") from None
            if sent:
                raise Error(f"no response from {server.url}: {cause}", None, "maybe_written", True) from error
            raise Error(f"cannot reach {server.url}: {cause}", retry=True) from error
        except PARSE_ERRORS as error:
            message = f"invalid response from {server.url} ({error!r}); check that it is a kvdb node"
            raise Error(message, None, "maybe_written", True) from error


async def stop(*tasks: asyncio.Task[None]) -> None:
    """Cancels the tasks and waits for them. It insists, because a cancellation that races with a connect can be swallowed."""
    while running := [task for task in tasks if not task.done()]:
        for task in running:
            task.cancel()
        await asyncio.wait(running, timeout=1)
