"""The trash of a standalone node, and undo."""

import json
import math
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ._errors import Error, MaybeWritten
from ._model import MAX_TTL, Duration, checked_key, decode_value, seconds
from ._server import Headers
from ._transport import Call, Transport


@dataclass(frozen=True, slots=True)
class LostValue:
    """A value in the server's trash.

    Attributes:
        value: None if the server no longer has the bytes.
        loss: `deleted`, `replaced`, or `expiring` if a touch gave the value an expiry.
        written_ms: When it was written, in Unix ms by its writer's clock.
        lost_ms: When the server lost it, in Unix ms by its own clock.
        remover: The peer id of the node that removed it, if the server knows that.
        change: The id of the write that removed it, which all values of one batch or prefix deletion share. Among the
            ids of one server, the greater text is the later change.
    """

    key: str
    value: bytes | None
    dot: str
    loss: str
    lost_ms: int
    remover: str | None
    remover_name: str | None
    change: str
    written_ms: int


@dataclass(frozen=True, slots=True)
class SkippedKey:
    """A key that an undo did not restore.

    Attributes:
        reason: `has_value`, `changed` (during the undo), `value_missing` or `too_new`.
    """

    key: str
    reason: str


@dataclass(frozen=True, slots=True)
class Undone:
    """The result of an undo, which is empty if the trash had no matching value.

    Attributes:
        unchanged: The number of keys that already had their value.
        other_values: The keys for which the trash also has a different value, lost with or after the chosen one.
        incomplete: The trash may lack losses of that time, so keys may be missing or have older values.
        would_restore: In a dry run, the values that would return, without their bytes.
    """

    restored: int
    unchanged: int
    skipped: Sequence[SkippedKey]
    other_values: Sequence[str]
    incomplete: bool
    would_restore: Sequence[LostValue]


def decode_lost(record: Any) -> LostValue:
    fields = {name: record[name] for name in ("key", "dot", "loss", "lost_ms", "remover", "remover_name", "change")}
    value = decode_value(record) if "value" in record else None
    return LostValue(value=value, written_ms=record.get("written_ms", 0), **fields)


def parse_trash(_: Headers, body: bytes) -> tuple[list[LostValue], str | None]:
    page = json.loads(body)
    return [decode_lost(record) for record in page["entries"]], page["next"]


def parse_undone(_: Headers, body: bytes) -> tuple[Undone, str | None]:
    page = json.loads(body)
    skipped = [SkippedKey(record["key"], record["reason"]) for record in page["skipped"]]
    listed = [decode_lost(record) for record in page.get("would_restore", [])]
    undone = Undone(page["restored"], page["unchanged"], skipped, page["other_values"], page["incomplete"], listed)
    return undone, page["next"]


def selection(since: datetime | Duration | None, change: str | None) -> dict[str, int | str | None]:
    """The parameters that say which losses an undo takes."""
    if since is None:
        return {"change": change}
    if change is not None:
        raise ValueError("since and change are mutually exclusive")
    if isinstance(since, datetime):
        return {"since_ms": max(math.floor(since.timestamp() * 1000), 0)}
    return {"within_ms": math.ceil(seconds("since", since, 0, MAX_TTL) * 1000)}


class Trash:
    """The calls of `AsyncClient` that concern its server's trash.

    They need one server, and the scope `admin`. An undo also needs `write`.
    """

    _transport: Transport

    async def trash(self, prefix: str = "/", *, exact: bool = False) -> AsyncIterator[LostValue]:
        """Yields the values that the server has lost below a prefix, or with `exact` at that one key, in key order."""
        after = None
        while True:
            entries, after = await self._trash_page(prefix, exact, after)
            for entry in entries:
                yield entry
            if after is None:
                return

    async def undo(
        self,
        key: str,
        *,
        since: datetime | Duration | None = None,
        change: str | None = None,
        overwrite: bool = False,
        force: bool = False,
        dry_run: bool = False,
        durability: str | None = None,
    ) -> Undone:
        """Puts back the last value that a key has lost, or the one that `since` or `change` selects; see `undo_prefix`."""
        params = {"key": checked_key(key), **selection(since, change)}
        flags = {"overwrite": overwrite or None, "force": force or None, "dry_run": dry_run or None}
        return await self._undo({**params, **flags, "durability": durability})

    async def undo_prefix(
        self,
        prefix: str,
        since: datetime | Duration | None = None,
        *,
        change: str | None = None,
        overwrite: bool = False,
        force: bool = False,
        dry_run: bool = False,
        durability: str | None = None,
    ) -> Undone:
        """Puts back the values that the keys below a prefix have lost since a time, or in one change. It deletes no key.

        `since` is a `datetime`, or a duration before the server's time. Each deleted key gets its last value, or with
        `overwrite` each key gets its latest value from before that time. `change` is that of a `LostValue`, and selects
        exactly the values that this write removed. Up to 1,000 keys or 1 MiB return in one atomic batch.

        A key that has a value now is skipped, unless `overwrite` is set. If the trash cannot hold the replaced values,
        the call fails before it writes, unless `force` discards them. `dry_run` only lists what would return. The call as
        a whole is not atomic, so repeat it with the same `datetime` or `change` after a failure.
        """
        if since is None and change is None:
            raise ValueError("give either since or change")
        params = {"prefix": checked_key(prefix), **selection(since, change)}
        flags = {"overwrite": overwrite or None, "force": force or None, "dry_run": dry_run or None}
        return await self._undo({**params, **flags, "durability": durability})

    async def empty_trash(self) -> int:
        """Erases this database's values from the server's trash, and returns their number. Other nodes keep theirs."""
        self._check_one_server()
        call = Call("DELETE", "trash", {}, effect="the trash may have been emptied", repeat="unless_written")
        return await self._transport.fetch(call, lambda _, body: int(json.loads(body)["erased"]))

    async def _trash_page(self, prefix: str, exact: bool, after: str | None) -> tuple[list[LostValue], str | None]:
        self._check_one_server()
        params = {"key" if exact else "prefix": checked_key(prefix), "after": after}
        return await self._transport.fetch(Call("GET", "trash", params), parse_trash)

    async def _undo(self, params: dict[str, Any]) -> Undone:
        self._check_one_server()
        effect = "some keys may have been restored"
        restored = unchanged = 0
        skipped: list[SkippedKey] = []
        other_values: list[str] = []
        listed: list[LostValue] = []
        incomplete = False
        after = None
        while True:
            call = Call("POST", "undo", {**params, "after": after}, effect=effect, repeat="unless_written")
            try:
                page, after = await self._transport.fetch(call, parse_undone)
            except Error as error:
                if not restored:
                    raise
                message = f"the undo stopped after {restored} keys: {error}"
                raise MaybeWritten(message, error.code, "maybe_written", error.retry) from error
            restored += page.restored
            unchanged += page.unchanged
            skipped += page.skipped
            other_values += page.other_values
            listed += page.would_restore
            incomplete |= page.incomplete
            if after is None:
                return Undone(restored, unchanged, skipped, other_values, incomplete, listed)

    def _check_one_server(self) -> None:
        if len(self._transport.servers) > 1:
            raise ValueError("each standalone node has its own trash, and a fleet has only its backups; use one server")
