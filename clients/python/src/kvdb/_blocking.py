"""The blocking client. It runs the asyncio client on a thread, which also renews leases while the caller is busy."""

import asyncio
import concurrent.futures
import functools
import os
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from ._async import AsyncClient
from ._errors import Error
from ._keys import ReadOptions, Swap
from ._lease import AsyncLease, AsyncRegistration
from ._model import MAX_TTL, Delete, Duration, Entry, Event, Value, seconds, to_bytes
from ._watch import AsyncLocalMap, AsyncWatch, View

P = ParamSpec("P")
T = TypeVar("T")
Inner = TypeVar("Inner")


class Runner:
    """An event loop on a thread that starts with the first call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread, int] | None = None
        self.closed = False

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            future = self._submit(work)
        except BaseException:
            work.close()
            raise
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            # `AsyncClient.close` has ended every request, so this call was between two.
            raise Error("the client is closed") from None
        finally:
            future.cancel()

    def _submit(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        if self._running and self._running[2] != os.getpid():
            raise Error("the client was used before this process was forked; create a new one")
        with self._lock:
            if self.closed:
                raise Error("the client is closed")
            if self._running is None:
                loop = asyncio.new_event_loop()
                thread = threading.Thread(target=self._serve, args=[loop], name="kvdb", daemon=True)
                thread.start()
                self._running = loop, thread, os.getpid()
            return asyncio.run_coroutine_threadsafe(work, self._running[0])

    @staticmethod
    def _serve(loop: asyncio.AbstractEventLoop) -> None:
        # Leaving the block cancels the calls that other threads still wait for.
        with asyncio.Runner(loop_factory=lambda: loop):
            loop.run_forever()

    def close(self) -> None:
        with self._lock:
            running, self._running, self.closed = self._running, None, True
        if running:
            loop, thread, _ = running
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Blocking(Generic[Inner]):
    def __init__(self, runner: Runner, inner: Inner) -> None:
        self._runner = runner
        self._inner = inner

    def close(self) -> None:
        """Does what the asynchronous `close` does. It has no effect once the client is closed."""
        inner: Any = self._inner
        if not self._runner.closed:
            self._runner.run(inner.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method, assigned=["__name__", "__doc__"])
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner.run(method(self._inner, *args, **kwargs))

    return call


class Watch(Blocking[AsyncWatch]):
    """An iterator of events; see `AsyncWatch`. Closing it from another thread ends the iteration."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            return self._runner.run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None
        except Error:
            if self._runner.closed:
                raise StopIteration from None
            raise


class LocalMap(Blocking[AsyncLocalMap], View):
    """The values below a prefix; see `AsyncLocalMap`."""

    def _current(self) -> dict[str, bytes]:
        return self._inner._current()


class Registration(Blocking[AsyncRegistration]):
    """A key that exists while this process lives; see `AsyncRegistration`."""

    @property
    def registered(self) -> bool:
        """Whether the key's lease is held. The logger `kvdb` reports why it is not."""
        return self._inner.registered


class Lease:
    """Ownership of a key; see `AsyncLease`."""

    def __init__(self, runner: Runner, inner: AsyncLease) -> None:
        self._runner = runner
        self._inner = inner
        self.key: str = inner.key
        self.dot: str = inner.dot
        self.fence: Delete = inner.fence

    release = blocking(AsyncLease.release)

    @property
    def held(self) -> bool:
        """Whether the lease is certain to be valid now."""
        return self._inner.held

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is released or may be lost. Returns False if it is still held after the timeout."""
        limit = None if timeout is None else seconds("timeout", timeout, 0, MAX_TTL)

        async def wait() -> None:
            async with asyncio.timeout(limit):
                await self._inner.wait_lost()

        # Closing the client ends the wait with an error, and the lease with it.
        with suppress(TimeoutError, Error):
            self._runner.run(wait())
        return not self.held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        self._runner.run(self._inner.__aexit__(failure))


class Client(Blocking[AsyncClient]):
    """A client of one database, which threads can share. See `AsyncClient` for the arguments.

    It runs a thread from its first call until it is closed.
    """

    def __init__(
        self,
        servers: str | Sequence[str],
        *,
        database: str = "default",
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        retry_for: Duration = 10,
    ) -> None:
        super().__init__(Runner(), AsyncClient(servers, database=database, token=token, tls=tls, retry_for=retry_for))

    create_database = blocking(AsyncClient.create_database)
    get = blocking(AsyncClient.get)
    siblings = blocking(AsyncClient.siblings)
    put = blocking(AsyncClient.put)
    delete = blocking(AsyncClient.delete)
    touch = blocking(AsyncClient.touch)
    batch = blocking(AsyncClient.batch)

    def list(
        self, prefix: str = "/", *, after: str | None = None, reverse: bool = False, **options: Unpack[ReadOptions]
    ) -> Iterator[Entry]:
        """Yields the entries below a prefix in key order. Each page of up to 1,000 is read from its own snapshot."""
        while True:
            entries, after = self._runner.run(self._inner._page(prefix, after, reverse, options))
            yield from entries
            if after is None:
                return

    def update(
        self, key: str, change: Callable[[bytes | None], Value | None], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the winner with `change(value)` by compare-and-swap; see `AsyncClient.update`."""
        return self._swap(Swap.of_winner(self._inner, key, change, ttl))

    def resolve(
        self, key: str, merge: Callable[[Sequence[Entry]], Value], *, ttl: Duration | None = None
    ) -> bytes | None:
        """Replaces the key's siblings with `merge(siblings)`; see `AsyncClient.resolve`."""
        return self._swap(Swap.of_siblings(self._inner, key, merge, ttl))

    def _swap(self, swap: Swap) -> bytes | None:
        while (value := swap.change(self._runner.run(swap.read()))) is not None:
            if self._runner.run(swap.write(value)):
                return to_bytes(value)
        return None

    def watch(self, prefix: str = "/", *, start: str = "list", exact: bool = False) -> Watch:
        """Watches the keys below a prefix; see `AsyncClient.watch`."""
        return Watch(self._runner, self._runner.run(self._inner.watch(prefix, start=start, exact=exact)))

    def local_map(self, prefix: str = "/") -> LocalMap:
        """Lists a prefix into memory, and keeps that copy current."""
        return LocalMap(self._runner, self._runner.run(self._inner.local_map(prefix)))

    def try_lock(self, key: str, ttl: Duration) -> Lease | None:
        """Takes a lock, or returns None if it is taken; see `AsyncClient.try_lock`."""
        lease = self._runner.run(self._inner.try_lock(key, ttl))
        return None if lease is None else Lease(self._runner, lease)

    def lock(self, key: str, ttl: Duration, *, wait: Duration | None = None) -> Lease:
        """Waits for a lock, in no order among waiters. Raises `TimeoutError` if it is still taken after `wait`."""
        return Lease(self._runner, self._runner.run(self._inner.lock(key, ttl, wait=wait)))

    def register(self, key: str, value: Value, ttl: Duration) -> Registration:
        """Puts a key, replacing any value, and keeps it alive. Give each instance of a service its own key."""
        return Registration(self._runner, self._runner.run(self._inner.register(key, value, ttl)))

    def close(self) -> None:
        """Ends all calls, watches and renewals. The keys of unreleased leases remain until they expire."""
        try:
            super().close()
        finally:
            self._runner.close()
