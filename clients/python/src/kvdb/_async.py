"""The asyncio client."""

import asyncio
import math
import secrets
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Literal, Self

from ._backlog import Backlogs
from ._databases import AsyncDatabasesWatch
from ._errors import Error
from ._files import Files
from ._keys import Keys
from ._lease import AsyncLease, AsyncRegistration, log
from ._map import AsyncLocalMap
from ._model import MAX_TTL, Duration, Value, checked_key, seconds, to_bytes
from ._salvage import Salvage
from ._transport import Transport, backoff
from ._trash import Trash
from ._watch import AsyncWatch

MIN_LEASE_TTL = 1
# Bounds the delay that a stalled watch can cause a waiter.
MAX_LOCK_WATCH = 10
# Attempts that begin further apart are not certain to take effect only once.
MAX_RETRY_FOR = 3600


class AsyncClient(Keys, Files, Backlogs, Salvage, Trash):
    """A client of one database, for one event loop and one process. Connections open on first use.

    A write that is cancelled may still take effect. Give it a `request` id to be able to repeat it.

    Args:
        servers: URLs of members of one fleet, as a sequence or separated by commas. `HOST:PORT` means HTTP, or
            HTTPS with `tls`.
        database: The name of the database.
        token: A bearer token. By default, a request to the URL of a node that runs in `KVDB_DATA_DIR` or in the default
            data directory has the token from that directory.
        tls: Certificate authorities and a client certificate for `https` servers; by default the system's authorities.
        retry_for: How long a call starts new attempts after temporary failures. With 0, it tries each server once.
        probe_timeout: How long a health probe may go unanswered before a waiting call leaves its server; by default 1 s,
            or 6 s with one server. Raise it for links with long round trips.
        max_delay: Makes the server refuse an attempt of a change that it has not carried out within this time, wherever
            the request was held up; by default no limit. It costs one more request per attempt, and needs kvdb 0.5.0.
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
        retry_for = seconds("retry_for", retry_for, 0, MAX_RETRY_FOR)
        probe_timeout = None if probe_timeout is None else seconds("probe_timeout", probe_timeout, 0.1, 60)
        max_delay = None if max_delay is None else seconds("max_delay", max_delay, 0, MAX_TTL)
        super().__init__(Transport(servers, database, token, tls, retry_for, probe_timeout, max_delay))

    def database(self, name: str) -> AsyncClient:
        """Returns a client of another database, with this client's servers, options, connections and event loop.

        It sends no request, so call `create_database` on the result if the database may be missing. Closing this client
        also closes the new one, but closing the new one leaves this client open.
        """
        derived = AsyncClient.__new__(AsyncClient)
        derived._transport = self._transport.derive(name)
        return derived

    async def watch(
        self, prefix: str = "/", *, start: str = "list", exact: bool = False, siblings: bool = False
    ) -> AsyncWatch:
        """Watches the keys below a prefix, or with `exact` the one key of that name.

        A prefix excludes the key of its name: `watch("/leader")` reports `/leader/a`, but never `/leader`.

        `start` is `list` to begin with a listing, `now`, or the cursor of an event. A resumed watch may repeat events.
        With `siblings`, a `put` also repeats a key's winner when a losing sibling arrives or is removed.
        """
        params = {"key" if exact else "prefix": checked_key(prefix), "siblings": siblings or None}
        return await AsyncWatch(self._transport, params, start)._open()

    async def watch_databases(
        self,
        pattern: str,
        prefix: str = "/",
        *,
        start: Literal["list", "now"] = "list",
        cursors: Mapping[str, str] | None = None,
    ) -> AsyncDatabasesWatch:
        """Watches every database whose name matches a pattern such as `sales-*`, whichever this client's own database is.

        `cursors` resumes an earlier watch of the same prefix, and may repeat events. Databases without a cursor are then
        listed regardless of `start`, as are all that are created later.
        """
        params = {"databases": pattern, "prefix": checked_key(prefix), "from": start if cursors is None else "list"}
        return await AsyncDatabasesWatch(self._transport, params, cursors or {})._open()

    async def local_map(self, prefix: str = "/", *, siblings: bool = False) -> AsyncLocalMap:
        """Lists a prefix into memory, and keeps that copy current.

        The map has each key's winner. With `siblings`, its `version` also rises when a losing sibling arrives or is
        removed, so that the program can then call `conflicts`.
        """
        return await AsyncLocalMap(self, checked_key(prefix), siblings)._open()

    async def try_lock(self, key: str, ttl: Duration, *, value: Value | None = None) -> AsyncLease | None:
        """Takes a lock, or returns None if it is taken. If the owner dies, the lock is free after `ttl`.

        Others get or watch the key to read its `value`, such as a leader's address. A call that fails or is cancelled
        takes up to 3 s to free the lock that it may have taken. After that, the client keeps trying in the background.

        In a fleet, the database's durability must be `require(k)`. Other nodes exclude only their own clients.
        """
        return await self._try_lock(key, ttl, value, -math.inf)

    async def _try_lock(self, key: str, ttl: Duration, value: Value | None, give_up: float) -> AsyncLease | None:
        ttl = seconds("ttl", ttl, MIN_LEASE_TTL, MAX_TTL)
        value = to_bytes(secrets.token_hex(16) if value is None else value)
        try:
            return await AsyncLease._acquire(self, key, value, ttl, exclusive=True, give_up=give_up)
        except Error as error:
            # Even if an unanswered attempt takes the key later, nothing renews it, so it expires.
            if error.code == "condition_failed":
                return None
            raise

    async def lock(
        self, key: str, ttl: Duration, *, wait: Duration | None = None, value: Value | None = None
    ) -> AsyncLease:
        """Waits for a lock, in no order among waiters. Raises `TimeoutError` if it is still taken after `wait`.

        The wait outlasts every error whose `retry` is true, including an unreachable server, and reports it to the logger
        `kvdb`. If the last attempt fails, the call raises that error. See also `try_lock`.
        """
        give_up = math.inf if wait is None else monotonic() + seconds("wait", wait, 0, math.inf)
        pauses = backoff(0.02, 1)
        while True:
            try:
                if lease := await self._try_lock(key, ttl, value, give_up):
                    return lease
            except Error as error:
                if not error.retry or monotonic() >= give_up:
                    raise
                log.warning("the lock %s is unavailable, and its waiter keeps trying: %s", key, error)
                await asyncio.sleep(min(next(pauses), give_up - monotonic()))
                continue
            if monotonic() >= give_up:
                raise TimeoutError(f"the lock {key} is still taken")
            if await self._watch_lock(key, min(MAX_LOCK_WATCH, give_up - monotonic())):
                pauses = backoff(0.02, 1)
            else:
                await asyncio.sleep(min(next(pauses), give_up - monotonic()))

    async def _watch_lock(self, key: str, limit: float) -> bool:
        """Returns whether a taken lock changed in time. After a failure, as with a token that cannot read, the caller polls."""
        with suppress(Error, TimeoutError):
            watch = AsyncWatch(self._transport, {"key": key, "keys_only": True}, "list")
            async with asyncio.timeout(limit), await watch._open():
                for kinds in ["put"], ["listed"], ["put", "delete"]:
                    event = await anext(watch, None)
                    if event is None or event.kind not in kinds:
                        return False
                return True
        return False

    async def register(self, key: str, value: Value, ttl: Duration) -> AsyncRegistration:
        """Puts a key, replacing any value, and keeps it alive. Give each instance of a service its own key."""
        value, ttl = to_bytes(value), seconds("ttl", ttl, MIN_LEASE_TTL, MAX_TTL)
        return AsyncRegistration(await AsyncLease._acquire(self, key, value, ttl, exclusive=False), value)

    async def close(self) -> None:
        """Ends all calls, watches and renewals. The keys of unreleased leases remain until they expire."""
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
