"""The files in which a node's repairs and rollbacks have saved values."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from ._server import Headers
from ._transport import Call, Transport


@dataclass(frozen=True, slots=True)
class SalvageFile:
    """A file with the values that a repair or a rollback has removed from a database. `kvdb import` reads it.

    `path` is on the server's machine, and `bytes` is the file's size.
    """

    name: str
    path: str
    database: str
    bytes: int


def parse_files(_: Headers, body: bytes) -> Sequence[SalvageFile]:
    return [SalvageFile(it["name"], it["path"], it["database"], it["bytes"]) for it in json.loads(body)["files"]]


class Salvage:
    """The calls of `AsyncClient` that concern its server's salvage files."""

    _transport: Transport

    async def salvage_files(self) -> Sequence[SalvageFile]:
        """Lists the server's salvage files that no user has dismissed, for all its databases."""
        return await self._ask_for_files(Call("GET", "/v1/salvage", {}, urgent=True))

    async def dismiss_salvage(self, file: str) -> Sequence[SalvageFile]:
        """Ends the health condition of the file with this name or path, and returns the remaining files.

        The file is kept, and repeating the call is safe.
        """
        effect = "the file may have been dismissed"
        call = Call("POST", "/v1/salvage/dismiss", {"file": file}, urgent=True, effect=effect, repeat="if_not_ready")
        return await self._ask_for_files(call)

    async def _ask_for_files(self, call: Call) -> Sequence[SalvageFile]:
        if len(self._transport.servers) > 1:
            raise ValueError("each node has its own salvage files; use a client with one server")
        return await self._transport.fetch(call, parse_files)
