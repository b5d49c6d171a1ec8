"""A local map, which a watch keeps current one whole batch at a time."""

import asyncio
import re
import threading
import time
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from datetime import datetime
from typing import Self

from ._errors import Error
from ._keys import Keys
from ._model import EPOCH, Entry, Event, normal_key
from ._transport import when_dropped
from ._watch import AsyncWatch, log

# A map lists again once this many events more than it has keys have arrived without a batch that it could apply. That happens
# while writes outpace the watch, and a listing is then the quicker way to a whole state.
MAX_UNAPPLIED_EVENTS = 32_768
# The event that a miss waits for may never come, as when an older sibling wins again.
REFETCH_SECONDS = 1
FILE_PART = re.compile("[0-9a-f]{32}(/[0-9]{8}-[0-9a-f]{32})?")


def is_file_part(key: str) -> bool:
    """Whether the key is a file's head or chunk, as docs/design/formats.md defines them."""
    file, _, part = key.partition("/kvdb-file-")
    return file != "" and FILE_PART.fullmatch(part) is not None


class Contents:
    """The values that readers see. A reader on another thread never runs in the middle of a change."""

    def __init__(self) -> None:
        # Reentrant, because a signal handler may read the map.
        self._lock = threading.RLock()
        self._values: dict[str, bytes] = {}

    def __getitem__(self, key: str) -> bytes:
        with self._lock:
            return self._values[key]

    def __len__(self) -> int:
        with self._lock:
            return len(self._values)

    def copy(self) -> dict[str, bytes]:
        with self._lock:
            return self._values.copy()

    def replace(self, changes: Mapping[str, bytes | None]) -> None:
        values = {key: value for key, value in changes.items() if value is not None}
        with self._lock:
            self._values = values

    def update(self, changes: Mapping[str, bytes | None]) -> None:
        with self._lock:
            for key, value in changes.items():
                if value is None:
                    self._values.pop(key, None)
                else:
                    self._values[key] = value


@dataclass(frozen=True, slots=True)
class Miss:
    """A fetch that was ahead of the watch. Until the watch catches up, further fetches would miss too."""

    key: str
    found: Entry | None
    time: datetime
    """The watch has passed the fetch once it reports a value of the key with a later time."""


class Pending:
    """The events that readers do not see yet."""

    def __init__(self, is_listing: bool) -> None:
        self.is_listing = is_listing
        """Whether they begin with a listing, and so replace the contents."""
        self.changes: dict[str, bytes | None] = {}
        """None is a delete."""
        self.events = 0
        """Their number, without those of a listing or of files."""
        self._is_counting = not is_listing
        # The events of the values that were too large for them, and have yet to be fetched.
        self._large: dict[str, Event] = {}
        self._is_at_end = False
        self._miss: Miss | None = None
        self._refetch_at = 0.0

    def add(self, event: Event) -> None:
        self._is_at_end = event.batch_end
        if event.kind == "listed":
            self._is_counting = True
            return
        if is_file_part(event.key):
            return
        if self._is_counting:
            self.events += 1
        if event.kind != "put" or event.value is not None:
            self._settle(event.key, event.value)
            return
        self._large[event.key] = event
        if (miss := self._miss) and miss.key == event.key:
            if miss.found and miss.found.dot == event.dot:
                self._settle(event.key, miss.found.value)
            elif event.time and event.time > miss.time:
                self._miss = None

    def _settle(self, key: str, value: bytes | None) -> None:
        self.changes[key] = value
        self._large.pop(key, None)
        if self._miss and self._miss.key == key:
            self._miss = None

    def refetch_delay(self) -> float | None:
        """The seconds after which `complete` is due even without an event."""
        return self._refetch_at - time.monotonic() if self._is_at_end and self._miss else None

    async def complete(self, keys: Keys) -> bool:
        """Fetches the large values at the end of a batch. Returns whether the changes can be applied."""
        if not self._is_at_end or (self._miss and time.monotonic() < self._refetch_at):
            return False
        while self._large:
            key, event = next(iter(self._large.items()))
            entry = await keys.get(key, at=event.dot)
            if entry is None or entry.dot != event.dot:
                # A lagging watch reaches the key's first miss soonest.
                if self._miss is None or self._miss.key != key:
                    self._miss = Miss(key, entry, max(event.time or EPOCH, (entry and entry.time) or EPOCH))
                self._refetch_at = time.monotonic() + REFETCH_SECONDS
                return False
            self._settle(key, entry.value)
        return True


class View(Mapping[str, bytes]):
    """A mapping that another task or thread changes. Each iteration uses a copy."""

    def _current(self) -> Contents:
        raise NotImplementedError

    def snapshot(self) -> dict[str, bytes]:
        """A copy that does not change. Use it to read several keys, since a batch can arrive between two lookups."""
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

    def __init__(self, keys: Keys, prefix: str, siblings: bool) -> None:
        self._keys = keys
        self._prefix = prefix
        self._params = {"prefix": prefix, "siblings": siblings or None}
        self.contents = Contents()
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
            watch = AsyncWatch(self._keys._transport, self._params, "list")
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
        """Returns if the map must list again."""
        pending = Pending(is_listing=True)
        while True:
            try:
                delay = pending.refetch_delay()
                event = await (anext(watch) if delay is None else asyncio.wait_for(anext(watch), delay))
            except StopAsyncIteration:
                return
            except TimeoutError:
                pass
            else:
                if event.kind == "reset":
                    pending = Pending(is_listing=True)
                    self._set_state(self._is_connected, False)
                    continue
                pending.add(event)
            if await pending.complete(self._keys):
                self._publish(pending)
                pending = Pending(is_listing=False)
            elif pending.events > len(self.contents) + MAX_UNAPPLIED_EVENTS:
                log.warning("the keys of %s change faster than their map can follow, so it lists again", self._prefix)
                return

    def _publish(self, pending: Pending) -> None:
        if pending.is_listing:
            self.contents.replace(pending.changes)
        elif pending.changes:
            self.contents.update(pending.changes)
        else:
            return
        self.listed.set()
        self._set_state(self._is_connected, True)
        self.notify()


class AsyncLocalMap(View):
    """The values below a prefix, by their full keys. A batch appears in it at once, unless the server is older than 0.8.0.

    It leaves out the keys that store files. During an outage it keeps its last contents. Once it is closed or has failed
    for good, reads raise `Error`.
    """

    def __init__(self, keys: Keys, prefix: str, siblings: bool = False) -> None:
        self._transport = keys._transport
        self._mirror = Mirror(keys, prefix, siblings)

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

    def _current(self) -> Contents:
        self._transport.check_process()
        if self._transport.failure:
            raise Error(self._transport.closed_message)
        if self._task.cancelled():
            raise Error("the map is closed")
        if self._task.done():
            self._task.result()
        return self._mirror.contents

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
