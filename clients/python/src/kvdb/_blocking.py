"""The blocking client. It runs the asyncio client on a thread, which also renews leases while the caller is busy."""

import asyncio
import concurrent.futures
import functools
import os
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, Concatenate, Literal, Self, Unpack

from ._async import AsyncClient
from ._databases import AsyncDatabasesWatch, DatabaseEvent
from ._errors import Error, LeaseLost
from ._files import FileInfo
from ._keys import ListOptions, ReadOptions, Swap
from ._lease import AsyncLease, AsyncRegistration
from ._map import AsyncLocalMap, Contents, View
from ._model import MAX_TTL, Delete, Duration, Entry, Event, Value, normal_key, seconds, to_bytes
from ._system import new_event_loop, wait_interruptibly
from ._transport import FORKED, Transport, when_dropped
from ._trash import LostValue
from ._watch import AsyncWatch


def wait_done[T](future: concurrent.futures.Future[T], timeout: float | None) -> bool:
    # Unlike `result`, this raises no TimeoutError of the call itself.
    with suppress(TimeoutError):
        future.exception(timeout)
    return future.done()


class Runner:
    """An event loop on a thread that starts with the first call. It belongs to the process that created it."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self.closed = False

    @property
    def forked(self) -> bool:
        return self._pid != os.getpid()

    def check_failure(self) -> None:
        """Raises if the client was closed although the program did not ask for that."""
        if self._transport.failure:
            raise Error(self._transport.closed_message)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            future = self._submit(work)
        except BaseException:
            work.close()
            raise
        try:
            wait_interruptibly(functools.partial(wait_done, future))
            return future.result()
        except concurrent.futures.CancelledError:
            # `AsyncClient.close` has ended every request, so this call was between two.
            raise Error(self._transport.closed_message) from None
        finally:
            future.cancel()

    def _submit[T](self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        if self.forked:
            raise Error(FORKED)
        with self._lock:
            if self.closed:
                raise Error(self._transport.closed_message)
            if self._running is None:
                loop = new_event_loop()
                thread = threading.Thread(target=self._serve, args=[loop], name="kvdb", daemon=True)
                thread.start()
                self._running = loop, thread
                when_dropped(self, loop, functools.partial(self._retire, loop, self._transport))
            return asyncio.run_coroutine_threadsafe(work, self._running[0])

    @staticmethod
    def _retire(loop: asyncio.AbstractEventLoop, transport: Transport) -> None:
        # Leases and registrations continue without a reference to them.
        loop.create_task(transport.close_when_idle()).add_done_callback(lambda _: loop.stop())

    @staticmethod
    def _serve(loop: asyncio.AbstractEventLoop) -> None:
        # Leaving the block cancels the calls that other threads still wait for.
        with asyncio.Runner(loop_factory=lambda: loop):
            loop.run_forever()

    def close(self) -> None:
        with self._lock:
            running, self._running, self.closed = self._running, None, True
        if running:
            loop, thread = running
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Blocking[Inner]:
    """Wraps an asynchronous object. With `reopen`, a forked child gets an object of its own on first use."""

    def __init__(self, runner: Runner, inner: Inner, reopen: Callable[[], tuple[Runner, Inner]] | None = None) -> None:
        self._first = runner, inner
        self._by_process = {os.getpid(): self._first}
        self._reopen = reopen

    def _own(self) -> tuple[Runner, Inner]:
        pid = os.getpid()
        if pid not in self._by_process and self._reopen:
            # A lock could be inherited while it is held. If two threads race, one's object is dropped.
            self._by_process.setdefault(pid, self._reopen())
        return self._by_process.get(pid, self._first)

    @property
    def _runner(self) -> Runner:
        return self._own()[0]

    @property
    def _inner(self) -> Inner:
        return self._own()[1]

    def close(self) -> None:
        """Does what the asynchronous `close` does. It has no effect once the client is closed, or on another process."""
        self._reopen = None
        inner: Any = self._inner
        if self._runner.closed or self._runner.forked:
            return
        try:
            self._runner.run(inner.close())
        except Error:
            # Another thread has closed the client meanwhile, as after the death of its node.
            if not self._runner.closed:
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method, assigned=["__name__", "__doc__"])
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner.run(method(self._inner, *args, **kwargs))

    return call


def time_limit(timeout: Duration | None) -> float | None:
    return None if timeout is None else seconds("timeout", timeout, 0, MAX_TTL)


async def within[T](limit: float | None, work: Callable[[], Coroutine[Any, Any, T]], hint: str = "") -> T:
    try:
        async with asyncio.timeout(limit):
            return await work()
    except TimeoutError:
        raise TimeoutError(f"no change within {limit} s{hint}") from None


class Events[Inner](Blocking[Inner]):
    """Wraps an asynchronous iterator, and limits the wait for each item."""

    def __init__(self, runner: Runner, inner: Inner, limit: float | None = None, hint: str = "") -> None:
        super().__init__(runner, inner)
        self._limit, self._hint = limit, hint

    def _next[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        try:
            return self._runner.run(within(self._limit, work, self._hint))
        except StopAsyncIteration:
            pass
        except Error:
            if not self._runner.closed:
                raise
        self._runner.check_failure()
        raise StopIteration


class Watch(Events[AsyncWatch]):
    """An iterator of events; see `AsyncWatch`. Closing it from another thread ends the iteration."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        return self._next(self._inner.__anext__)


class DatabasesWatch(Events[AsyncDatabasesWatch]):
    """An iterator of `(database, event)`; see `AsyncDatabasesWatch`. Closing it from another thread ends the iteration."""

    @property
    def cursors(self) -> dict[str, str]:
        """See `AsyncDatabasesWatch.cursors`."""
        return self._inner.cursors

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[str, DatabaseEvent]:
        return self._next(self._inner.__anext__)


class LocalMap(Blocking[AsyncLocalMap], View):
    """The values below a prefix; see `AsyncLocalMap`."""

    def _current(self) -> Contents:
        return self._inner._current()

    @property
    def stale(self) -> bool:
        """See `AsyncLocalMap.stale`."""
        return self._inner.stale

    @property
    def version(self) -> int:
        """See `AsyncLocalMap.version`."""
        return self._inner.version

    def wait_changed(self, version: int, timeout: Duration | None = None) -> int:
        """Waits until `version` is no longer the map's, and returns the new one. Raises `TimeoutError` after `timeout`."""
        return self._runner.run(within(time_limit(timeout), functools.partial(self._inner.wait_changed, version)))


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

    fencing_number = blocking(AsyncLease.fencing_number)
    release = blocking(AsyncLease.release)

    @property
    def held(self) -> bool:
        """Whether the lease is certain to be valid now."""
        return self._inner.held

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is released or may be lost. Returns False if it is still held after the timeout."""
        # Closing the client ends the wait with an error, and the lease with it.
        with suppress(TimeoutError, Error):
            self._runner.run(within(time_limit(timeout), self._inner.wait_lost))
        return not self.held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        if not self._runner.forked:
            self._runner.run(self._inner.__aexit__(failure))
        elif failure is None:
            raise LeaseLost(f"the lease on {self.key} belongs to the parent of this forked process")


class Client(Blocking[AsyncClient]):
    """A client of one database, which threads can share. See `AsyncClient` for the arguments.

    It runs a thread from its first call until it is closed. In a forked child, the client and its local maps reconnect
    on first use; watches, leases and registrations stay with the parent.
    """

    def __init__(
        self,
        servers: str | Sequence[str],
        *,
        database: str = "default",
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        retry_for: Duration = 10,
        probe_timeout: Duration | None = None,
        max_delay: Duration | None = None,
    ) -> None:
        urls = servers if isinstance(servers, str) else tuple(servers)

        def connect() -> tuple[Runner, AsyncClient]:
            inner = AsyncClient(
                urls,
                database=database,
                token=token,
                tls=tls,
                retry_for=retry_for,
                probe_timeout=probe_timeout,
                max_delay=max_delay,
            )
            return Runner(inner._transport), inner

        super().__init__(*connect(), connect)

    create_database = blocking(AsyncClient.create_database)
    get = blocking(AsyncClient.get)
    head = blocking(AsyncClient.head)
    get_many = blocking(AsyncClient.get_many)
    siblings = blocking(AsyncClient.siblings)
    put = blocking(AsyncClient.put)
    delete = blocking(AsyncClient.delete)
    touch = blocking(AsyncClient.touch)
    counter = blocking(AsyncClient.counter)
    add = blocking(AsyncClient.add)
    batch = blocking(AsyncClient.batch)
    write_many = blocking(AsyncClient.write_many)
    delete_prefix = blocking(AsyncClient.delete_prefix)
    put_file = blocking(AsyncClient.put_file)
    get_file = blocking(AsyncClient.get_file)
    delete_file = blocking(AsyncClient.delete_file)
    delete_uploads = blocking(AsyncClient.delete_uploads)
    backlog = blocking(AsyncClient.backlog)
    wait_sent = blocking(AsyncClient.wait_sent)
    wait_synced = blocking(AsyncClient.wait_synced)
    share = blocking(AsyncClient.share)
    subscribe = blocking(AsyncClient.subscribe)
    pause = blocking(AsyncClient.pause)
    unsubscribe = blocking(AsyncClient.unsubscribe)
    subscribers = blocking(AsyncClient.subscribers)
    remove_subscriber = blocking(AsyncClient.remove_subscriber)
    tickets = blocking(AsyncClient.tickets)
    revoke_ticket = blocking(AsyncClient.revoke_ticket)
    make_read_only = blocking(AsyncClient.make_read_only)
    salvage_files = blocking(AsyncClient.salvage_files)
    dismiss_salvage = blocking(AsyncClient.dismiss_salvage)
    undo = blocking(AsyncClient.undo)
    undo_prefix = blocking(AsyncClient.undo_prefix)
    empty_trash = blocking(AsyncClient.empty_trash)

    def database(self, name: str) -> Client:
        """Returns a client of another database, which closes with this one; see `AsyncClient.database`."""
        return DerivedClient(self, name)

    def files(self, prefix: str = "/", **options: Unpack[ReadOptions]) -> Iterator[FileInfo]:
        """Yields the files at or below a prefix; see `AsyncClient.files`."""
        after = None
        while True:
            files, after = self._runner.run(self._inner._files_page(prefix, after, options))
            yield from files
            if after is None:
                return

    def trash(self, prefix: str = "/", *, exact: bool = False) -> Iterator[LostValue]:
        """Yields the values that the server has lost; see `AsyncClient.trash`."""
        after = None
        while True:
            entries, after = self._runner.run(self._inner._trash_page(prefix, exact, after))
            yield from entries
            if after is None:
                return

    def list(
        self, prefix: str = "/", *, after: str | None = None, reverse: bool = False, **options: Unpack[ListOptions]
    ) -> Iterator[Entry]:
        """Yields the entries below a prefix in key order, from one snapshot; see `AsyncClient.list`."""
        with closing(self._inner._listing(prefix, after, reverse, options)) as listing:
            while not listing.done:
                yield from self._runner.run(listing.next_page())

    def conflicts(
        self, prefix: str = "/", *, after: str | None = None, limit: int | None = None, **options: Unpack[ReadOptions]
    ) -> Iterator[Entry]:
        """Yields the winner of each key whose siblings differ; see `AsyncClient.conflicts`."""
        with closing(self._inner._conflicts(prefix, after, limit, options)) as listing:
            while not listing.done:
                yield from self._runner.run(listing.next_page())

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

    def watch(
        self,
        prefix: str = "/",
        *,
        start: str = "list",
        exact: bool = False,
        siblings: bool = False,
        timeout: Duration | None = None,
    ) -> Watch:
        """Watches the keys below a prefix, or with `exact` the one key of that name; see `AsyncClient.watch`.

        Waiting longer than `timeout` for an event raises `TimeoutError`. The watch stays open, and loses no event.
        """
        limit, name = time_limit(timeout), normal_key(prefix)
        hint = "" if exact or name == "/" else f" below {name}; to watch that key itself, pass exact=True"
        inner = self._runner.run(self._inner.watch(prefix, start=start, exact=exact, siblings=siblings))
        return Watch(self._runner, inner, limit, hint)

    def watch_databases(
        self,
        pattern: str,
        prefix: str = "/",
        *,
        start: Literal["list", "now"] = "list",
        cursors: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> DatabasesWatch:
        """Watches every database that matches a pattern; see `AsyncClient.watch_databases`, and `watch` for `timeout`."""
        limit = time_limit(timeout)
        opening = self._inner.watch_databases(pattern, prefix, start=start, cursors=cursors)
        return DatabasesWatch(self._runner, self._runner.run(opening), limit)

    def local_map(self, prefix: str = "/", *, siblings: bool = False) -> LocalMap:
        """Lists a prefix into memory, and keeps that copy current; see `AsyncClient.local_map`."""

        def follow() -> tuple[Runner, AsyncLocalMap]:
            return self._runner, self._runner.run(self._inner.local_map(prefix, siblings=siblings))

        return LocalMap(*follow(), follow)

    def try_lock(self, key: str, ttl: Duration, *, value: Value | None = None) -> Lease | None:
        """Takes a lock, or returns None if it is taken; see `AsyncClient.try_lock`."""
        lease = self._acquire(lambda: self._inner.try_lock(key, ttl, value=value))
        return None if lease is None else Lease(self._runner, lease)

    def lock(self, key: str, ttl: Duration, *, wait: Duration | None = None, value: Value | None = None) -> Lease:
        """Waits for a lock. Raises `TimeoutError` if it is still taken after `wait`; see `AsyncClient.lock`."""
        return Lease(self._runner, self._acquire(lambda: self._inner.lock(key, ttl, wait=wait, value=value)))

    def _acquire[Acquired: AsyncLease | None](self, call: Callable[[], Coroutine[Any, Any, Acquired]]) -> Acquired:
        """If the caller is interrupted, as by Ctrl-C, waits for the call to end and releases the lease that it got."""
        tasks: list[asyncio.Task[Acquired]] = []

        async def acquire() -> Acquired:
            tasks.append(asyncio.create_task(call()))
            return await asyncio.shield(tasks[0])

        async def abandon() -> None:
            for task in tasks:
                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled() and not task.exception() and isinstance(lease := task.result(), AsyncLease):
                    await lease.release()

        try:
            return self._runner.run(acquire())
        except BaseException:
            with suppress(Error):
                self._runner.run(abandon())
            raise

    def register(self, key: str, value: Value, ttl: Duration) -> Registration:
        """Puts a key, replacing any value, and keeps it alive. Give each instance of a service its own key."""
        return Registration(self._runner, self._runner.run(self._inner.register(key, value, ttl)))

    def close(self) -> None:
        """Ends all calls, watches and renewals. The keys of unreleased leases remain until they expire."""
        try:
            super().close()
        finally:
            if not self._runner.forked:
                self._runner.close()


class DerivedClient(Client):
    """The result of `Client.database`. It borrows the thread of the original client."""

    def __init__(self, parent: Client, name: str) -> None:
        def derive() -> tuple[Runner, AsyncClient]:
            return parent._runner, parent._inner.database(name)

        Blocking.__init__(self, *derive(), derive)

    def close(self) -> None:
        """Ends this client's calls, watches and renewals. The client that it was derived from stays open."""
        Blocking.close(self)
