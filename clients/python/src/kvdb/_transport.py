"""Requests, with failover and retries."""

import asyncio
import functools
import math
import os
import random
import re
import ssl
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any, Literal, NamedTuple
from urllib.parse import urlencode

from ._deadline import MIN_DEADLINE, NO_DEADLINE, RESPONSE_GRACE, Deadline, Expired
from ._errors import Error, MaybeWritten, Misconfigured, final, from_response, is_tls_refusal
from ._own_node import data_directories, find_token
from ._server import RESPONSE_TIMEOUT, UPLOAD_STEP_BYTES, Headers, Pieces, Response, Server

Params = Mapping[str, str | int | Deadline | None]

PROBE_TIMEOUT = 1.0
# Longer, because a false alarm fails the attempt with nowhere else to go.
SOLE_SERVER_PROBE_TIMEOUT = 6.0
# A server stops reading a larger request, so its refusal may be lost.
MAX_VALUE_BYTES = 1 << 20
MAX_REQUEST_BYTES = 8 << 20
MAX_QUERY_BYTES = 64 << 10
# Further calls of a lane queue, so that a burst uses up neither file descriptors nor a server's connections.
MAX_LANE_CALLS = 256
# Large requests also compete for the link and for a server's memory.
MAX_LANE_UPLOADS = 32
# Abandoned locks pile up during an outage, so the retries that free them take turns.
MAX_CLEANUP_RETRIES = 8
# The shortest time between two searches for the holder that a response has named.
SEARCH_INTERVAL = 5.0
SEARCH_TIMEOUT = 2.0
# How long searches skip a server that has failed. It may pass `/readyz` and still fail calls.
AVOID_FAILED_FOR = 30.0
JSON = {"content-type": "application/json"}
FORKED = "this object was in use before the process was forked; create a new one"
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError)


def backoff(first: float, longest: float) -> Iterator[float]:
    while True:
        yield first * random.uniform(0.5, 1)
        first = min(2 * first, longest)


class Lane(NamedTuple):
    """What a call waits for at its server. A call never queues behind those of another lane."""

    is_change: bool
    is_upload: bool
    is_transfer: bool
    has_precondition: bool
    durability: object
    read_options: frozenset[str]


@dataclass(frozen=True)
class Call:
    """A request that any server can take. The parameter `request` makes a write safe to repeat."""

    method: str
    route: str
    """Below the database, unless it starts with a slash."""
    params: Params
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    urgent: bool = False
    """The call does not queue behind others."""
    effect: str | None = None
    """For a write without a request id: what an unanswered attempt may have done."""
    repeat: Literal["always", "unless_written", "if_not_ready", "never"] = "always"
    pieces: Pieces | None = None
    """A streamed body, in place of `body`."""
    response_timeout: float = RESPONSE_TIMEOUT

    @property
    def is_change(self) -> bool:
        return self.method not in ("GET", "HEAD") and self.route not in ("get-many", "uploads", "/v1/watch")

    @property
    def has_precondition(self) -> bool:
        """Such a write never moves the client: a lock alone gains nothing from that."""
        return "if-match" in self.headers or "if-none-match" in self.headers

    @property
    def deadline(self) -> Deadline:
        return given if isinstance(given := self.params.get("deadline_ms"), Deadline) else NO_DEADLINE

    @property
    def lane(self) -> Lane:
        is_upload = len(self.body or b"") > UPLOAD_STEP_BYTES
        read_options = frozenset(filter(self.params.get, ("stale", "confirmed", "at")))
        is_transfer = self.route == "files" and self.method != "DELETE"
        durability = self.params.get("durability")
        return Lane(self.is_change, is_upload, is_transfer, self.has_precondition, durability, read_options)

    def retried(self, began: float) -> Call:
        """The server refuses a retry if the database has been dropped since the first attempt."""
        age = str(round((monotonic() - began) * 1000))
        return replace(self, headers={**self.headers, "kvdb-retry-age-ms": age})


@dataclass
class Shared:
    """The state that a transport has in common with those that are derived from it."""

    pid: int | None = None
    """The process that has used the connections."""
    failure: str | None = None
    """Why the original client was closed, if the program did not ask for that."""


class Transport:
    """The connections to one database through several servers, and the background tasks that use them."""

    def __init__(
        self,
        servers: str | Sequence[str],
        database: str,
        token: str | None,
        tls: ssl.SSLContext | None,
        retry_for: float,
        probe_timeout: float | None,
        max_delay: float | None,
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
        scheme = "https://" if tls else "http://"
        urls = [scheme + url if re.fullmatch("[^/]+:[0-9]+/?", url) else url for url in urls]
        if tls is None and any(url.lower().startswith("https:") for url in urls):
            tls = ssl.create_default_context()
        probe_timeout = probe_timeout or (PROBE_TIMEOUT if len(urls) > 1 else SOLE_SERVER_PROBE_TIMEOUT)
        self.servers = [Server(url, tls, probe_timeout, self.spawn, self.fail_over) for url in urls]
        self._current = 0
        self._peer_ids: dict[Server, str | None] = {}
        self._avoid_until = dict.fromkeys(self.servers, -math.inf)
        self._next_search = -math.inf
        self.database = database
        self._base = f"/v1/databases/{database}/"
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        self._directories = [] if token else data_directories()
        # The server stops a deletion whose client has gone only if it names itself.
        self._headers["user-agent"] = "kvdb-python"
        if len(urls) > 1:
            # Replaced by the id of the first fleet that responds. Servers of any other then refuse this client.
            self._headers["kvdb-fleet"] = "any"
        self._retry_for = retry_for
        self._max_delay = max_delay
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots: weakref.WeakValueDictionary[Lane, asyncio.Semaphore] = weakref.WeakValueDictionary()
        self.cleanup_slots = asyncio.Semaphore(MAX_CLEANUP_RETRIES)
        self._calls = 0
        self._closed = False
        self.shared = Shared()
        self._parent: Transport | None = None
        self._children: weakref.WeakSet[Transport] = weakref.WeakSet()
        self._for_database = functools.partial(
            Transport, urls, token=token, tls=tls, retry_for=retry_for, probe_timeout=probe_timeout, max_delay=max_delay
        )

    def derive(self, database: str) -> Transport:
        """A transport for another database, which uses this one's connections and closes with it."""
        child = self._for_database(database)
        child.shared = self.shared
        child._parent = self
        child._current = self._current
        child._headers = self._headers.copy()
        for server, owner in zip(child.servers, self.servers, strict=True):
            server.use_connections_of(owner)
        self._children.add(child)
        return child

    def _with_descendants(self) -> list[Transport]:
        return [self, *(descendant for child in self._children for descendant in child._with_descendants())]

    def _all_tasks(self) -> list[asyncio.Task[None]]:
        return [task for transport in self._with_descendants() for task in transport._tasks]

    @property
    def _is_closed(self) -> bool:
        return self._closed or (self._parent is not None and self._parent._is_closed)

    @property
    def failure(self) -> str | None:
        return self.shared.failure

    @property
    def forked(self) -> bool:
        """Whether the connections and tasks belong to an ancestor of this process."""
        return self.shared.pid not in (None, os.getpid())

    def check_process(self) -> None:
        if self.forked:
            raise Error(FORKED)

    def check_open(self) -> None:
        if self._is_closed:
            raise Error(self.closed_message)

    @property
    def closed_message(self) -> str:
        return f"the client is closed, because {self.failure}" if self.failure else "the client is closed"

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a task until it ends or the transport closes."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self._is_closed:
            task.cancel()
        return task

    async def stop(self, *tasks: asyncio.Task[Any]) -> None:
        """Cancels the tasks and waits for them."""
        if not self.forked and (running := [task for task in tasks if task.cancel()]):
            await asyncio.wait(running)

    async def close(self) -> None:
        if self.forked:
            return
        self._closed = True
        transports = self._with_descendants()
        for transport in transports:
            for server in transport.servers:
                server.close()
        await self.stop(*self._all_tasks())
        # Each call ends by itself, so that its error has the right outcome and request id.
        while True:
            await asyncio.sleep(0.01 if any(transport._calls for transport in transports) else 0)
            if not any(transport._calls for transport in transports):
                return

    async def close_when_idle(self) -> None:
        while tasks := self._all_tasks():
            await asyncio.wait(tasks)
        await self.close()

    @property
    def has_other_members(self) -> bool:
        """Whether there are several servers, and they are known to be in a fleet."""
        return self._headers.get("kvdb-fleet", "any") != "any"

    def name_process(self) -> dict[str, str]:
        """The headers for every attempt with request ids that were never sent before."""
        return self.servers[self._current].process.headers()

    def fail_over(self, failed: Server, to: Server | None = None) -> None:
        """Moves to another server, by default the next, unless another call already has."""
        self._avoid_until[failed] = monotonic() + AVOID_FAILED_FOR
        if self.servers[self._current] is failed:
            self._current = self.servers.index(to) if to else (self._current + 1) % len(self.servers)

    def observe(self, server: Server, holder: str | None) -> None:
        """Searches in the background for the holder that executed a write, unless that is the server itself."""
        is_other = len(self.servers) > 1 and holder != self._peer_ids.get(server)
        if holder and is_other and monotonic() >= self._next_search:
            self._next_search = monotonic() + SEARCH_INTERVAL
            self.spawn(self._search(server, holder))

    async def _search(self, origin: Server, holder: str) -> None:
        async def consider(server: Server) -> None:
            is_usable = await self._identify(server) == holder and monotonic() >= self._avoid_until[server]
            if is_usable and self.servers[self._current] is origin:
                self._current = self.servers.index(server)

        if await self._identify(origin) != holder:
            async with asyncio.TaskGroup() as group:
                for server in self.servers:
                    if server is not origin:
                        group.create_task(consider(server))

    async def _identify(self, server: Server) -> str | None:
        """The peer id of a server that is a ready member of this fleet."""

        async def read(response: Response) -> str | None:
            await response.read_body()
            return response.headers.get("kvdb-served-by")

        with suppress(Error, TimeoutError):
            async with asyncio.timeout(SEARCH_TIMEOUT):
                self._peer_ids[server] = await self.attempt(server, Call("GET", "/readyz", {}), read)
                return self._peer_ids[server]
        return None

    async def fetch[T](self, call: Call, parse: Callable[[Headers, bytes], T]) -> T:
        async def read(response: Response) -> T:
            return parse(response.headers, await response.read_body())

        return await self.send(call, read)

    async def race[T](self, call: Call, parse: Callable[[Headers, bytes], T], head_start: float) -> T:
        """Sends a write with a request id to several members, as Happy Eyeballs (RFC 8305) does with connections.

        It also goes to the next server once the one before has failed, or has had its head start. Each server gets
        attempts until one of them has a result, and the client stays with that server.
        """
        servers, began = self.servers[self._current :] + self.servers[: self._current], monotonic()
        turns = [asyncio.Event() for _ in range(len(servers) + 1)]

        async def read(response: Response) -> T:
            return parse(response.headers, await response.read_body())

        async def attempts(place: int) -> tuple[Server, T | Error]:
            server, pauses, is_retry = servers[place], backoff(0.02, 1), place > 0
            await turns[place].wait()
            asyncio.get_running_loop().call_later(head_start, turns[place + 1].set)
            while True:
                try:
                    return server, await self.attempt(server, call.retried(began) if is_retry else call, read)
                except Error as error:
                    # Only the first server can refuse the write, since another may just not know the token.
                    if error.code == "condition_failed" or (place == 0 and not error.retry):
                        return server, error
                is_retry = True
                turns[place + 1].set()
                await asyncio.sleep(next(pauses))

        turns[0].set()
        tasks = [asyncio.create_task(attempts(place)) for place in range(len(servers))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await self.stop(*tasks)
        server, result = done.pop().result()
        if server is not servers[0]:
            self.fail_over(servers[0], to=server)
        if isinstance(result, Error):
            raise result
        return result

    async def send[T](self, call: Call, read: Callable[[Response], Awaitable[T]]) -> T:
        """Makes a call, with retries. If `read` returns, it has taken over the response."""
        unknown, began = False, monotonic()

        async def attempt(server: Server) -> T:
            nonlocal unknown
            try:
                return await self.attempt(server, call.retried(began) if unknown and call.is_change else call, read)
            except Error as error:
                unknown |= error.outcome != "not_written"
                raise

        def may_repeat(error: Error) -> bool:
            if call.repeat == "if_not_ready":
                return error.code == "not_ready" and not unknown
            return call.repeat == "always" or (call.repeat == "unless_written" and not unknown)

        try:
            return await self.retry(call, attempt, may_repeat)
        except Error as error:
            if unknown and call.effect:
                message = f"{error}; {call.effect}"
                raise MaybeWritten(message, error.code, "maybe_written", error.retry) from error.__cause__
            request = call.params.get("request")
            raise final(error, None if request is None else str(request), unknown) from error.__cause__

    async def retry[T](
        self,
        call: Call,
        attempt: Callable[[Server], Awaitable[T]],
        may_repeat: Callable[[Error], bool] = lambda _: True,
        progress: Callable[[], int] = lambda: 0,
    ) -> T:
        """Tries each server once, and then again with backoff while the failure is temporary and there is time.

        That time starts again after each attempt that has raised `progress` to a new high.
        """
        self.check_process()
        self.shared.pid = os.getpid()
        give_up, pauses, tried = monotonic() + self._retry_for, backoff(0.02, 1), 0
        usable = set(self.servers)
        furthest = progress()
        self._calls += 1
        try:
            while True:
                try:
                    async with nullcontext() if call.urgent else self.slot(call):
                        server = self.servers[self._current]
                        return await attempt(server)
                except Expired:
                    raise
                except Error as error:
                    tried += 1
                    if progress() > furthest:
                        furthest = progress()
                        give_up = monotonic() + self._retry_for
                        pauses = backoff(0.02, 1)
                    is_down = error.code in ("not_ready", "closed") or (error.code is None and error.retry)
                    is_down |= isinstance(error, Misconfigured)
                    # Overload, a full disk or a lost link may affect only this member.
                    if is_down or (error.retry and self.has_other_members):
                        self.fail_over(server)
                    if isinstance(error, Misconfigured):
                        usable.discard(server)
                    if not usable or not may_repeat(error) or call.deadline.left <= 0:
                        raise
                    if is_down and tried < len(self.servers):
                        continue
                    pause, tried = next(pauses), 0
                    if not error.retry or monotonic() + pause >= give_up or pause + MIN_DEADLINE > call.deadline.left:
                        raise
                await asyncio.sleep(pause)
        finally:
            self._calls -= 1

    @asynccontextmanager
    async def slot(self, call: Call) -> AsyncIterator[None]:
        if (slots := self._slots.get(lane := call.lane)) is None:
            is_large = lane.is_upload or lane.is_transfer
            slots = self._slots[lane] = asyncio.Semaphore(MAX_LANE_UPLOADS if is_large else MAX_LANE_CALLS)
        try:
            async with asyncio.timeout(call.deadline.timeout()):
                await slots.acquire()
        except TimeoutError:
            raise call.deadline.expired("the client's earlier calls") from None
        try:
            yield
        finally:
            slots.release()

    def _target(self, call: Call) -> str:
        """The path and query of a call that is within the limits."""
        size = len(call.body or b"")
        if call.route == "keys" and size > MAX_VALUE_BYTES:
            remedy = "store larger data as a file, with put_file()"
            raise Error(f"the value has {size} bytes; the limit is {MAX_VALUE_BYTES}; {remedy}", "value_too_long")
        if size > MAX_REQUEST_BYTES:
            raise Error(f"the request has {size} bytes; the limit is {MAX_REQUEST_BYTES}", "body_too_long")
        given = {name: value for name, value in call.params.items() if value is not None}
        if "deadline_ms" in given:
            given["deadline_ms"] = call.deadline.left_ms
        query = urlencode({name: str(it).lower() if isinstance(it, bool) else it for name, it in given.items()})
        if len(query) > MAX_QUERY_BYTES:
            raise ValueError(f"the key or another argument is too long: the query has {len(query)} bytes")
        path = call.route if call.route.startswith("/") else (self._base + call.route).removesuffix("/")
        return f"{path}?{query}" if query else path

    async def _not_after(self, server: Server, max_delay: float) -> str:
        """The time, by the server's clock, after which it must refuse an attempt that starts now."""

        async def read(response: Response) -> str:
            await response.read_body()
            return response.headers.get("kvdb-time-ms", "")

        try:
            now = await self.attempt(server, Call("GET", "/healthz", {}), read)
        except Error as error:
            # The change itself has not been sent.
            error.outcome = "not_written"
            raise
        if not re.fullmatch("[0-9]{1,18}", now):
            cause = f"{server.url}/healthz has no valid kvdb-time-ms header"
            raise Error(f"cannot apply max_delay, since {cause}; upgrade the server, or check the proxy")
        return str(int(now) + round(max_delay * 1000))

    async def attempt[T](self, server: Server, call: Call, read: Callable[[Response], Awaitable[T]]) -> T:
        self.check_open()
        target, sent = self._target(call), False
        if call.deadline.left <= 0:
            raise call.deadline.expired("earlier requests")
        timeout = asyncio.timeout(call.deadline.timeout(RESPONSE_GRACE))
        try:
            async with timeout:
                # The limit would end an upload that is still being sent.
                if self._max_delay is not None and call.is_change and not call.pieces:
                    not_after = await self._not_after(server, self._max_delay)
                    call = replace(call, headers={**call.headers, "kvdb-not-after-ms": not_after})
                    # Less of the deadline is left now.
                    target = self._target(call)
                headers = {**self._headers, **call.headers}
                if token := find_token(self._directories, server.url):
                    headers["authorization"] = f"Bearer {token}"
                content = None if call.pieces else call.body or b""
                response = await server.send(call.method, target, headers, content, call.response_timeout)
                sent = True
                try:
                    if call.pieces:
                        await response.send_body(call.pieces)
                    await response.read_head()
                    server.process.observe(response.headers)
                    if self._headers.get("kvdb-fleet") == "any" and response.status < 500:
                        self._headers["kvdb-fleet"] = response.headers.get("kvdb-fleet", "any")
                    if response.status < 300:
                        # The response to `write-many` names holders only in its body.
                        if call.is_change and call.route != "write-many" and not call.has_precondition:
                            self.observe(server, response.headers.get("kvdb-served-by"))
                        return await read(response)
                    body = await response.read_body()
                except BaseException:
                    response.close()
                    raise
        except OSError as error:
            cause = "it stopped responding" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
            if self._is_closed:
                raise Error(self.closed_message, None, "maybe_written" if sent else "not_written") from None
            if timeout.expired():
                raise call.deadline.expired(server.url, "maybe_written" if sent else "not_written") from None
            if is_tls_refusal(error):
                raise Misconfigured(f"cannot connect to {server.url}: {cause}", retry=True) from error
            if sent:
                raise Error(f"no response from {server.url}: {cause}", None, "maybe_written", True) from error
            raise Error(f"cannot reach {server.url}: {cause}", retry=True) from error
        except PARSE_ERRORS as error:
            message = f"invalid response from {server.url} ({error!r}); check that it is a kvdb node"
            raise Error(message, None, "maybe_written", True) from error
        if call.method == "HEAD":
            # Only a body tells an absent key from an absent database.
            return await self.attempt(server, replace(call, method="GET"), read)
        raise from_response(server.url, response.status, body)


def when_dropped(owner: object, loop: asyncio.AbstractEventLoop, action: Callable[[], object]) -> None:
    """Runs the action on the loop once the owner is garbage, but not in a forked child."""
    pid = os.getpid()

    def schedule() -> None:
        if pid == os.getpid():
            # The loop may be closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(action)

    weakref.finalize(owner, schedule).atexit = False
