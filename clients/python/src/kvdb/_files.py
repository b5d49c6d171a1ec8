"""Files, which can be larger than values."""

import json
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any, Unpack

from ._keys import ReadOptions, WriteOptions, option_params
from ._local import Bytes, Destination, Path, Source, Stream
from ._model import Duration, checked_key, decode_fields
from ._server import Headers
from ._transfer import Download, FileVersion, Upload, Uploaded
from ._transport import Call, Params, Transport


@dataclass(frozen=True, slots=True)
class UnfinishedUpload:
    """Chunks that are no readable version: an upload that is running, interrupted or still arriving.

    Attributes:
        stored: The number of bytes that are stored.
        own: It began on the server, or with a quorum on any member if the server is one.
        damaged: It was finished, but some of its keys were deleted or overwritten.
    """

    id: str
    stored: int
    modified_ms: int
    own: bool
    damaged: bool


@dataclass(frozen=True, slots=True)
class FileInfo:
    """What is stored for a file's key. The version that a read returns is first, before those of concurrent puts."""

    key: str
    versions: Sequence[FileVersion]
    unfinished: Sequence[UnfinishedUpload]


@dataclass(frozen=True, slots=True)
class RemovedFile:
    """The numbers of deleted `versions`, of deleted `unfinished` uploads, and of unfinished uploads that were `kept`."""

    versions: int
    unfinished: int
    kept: int


def parse_files(_: Headers, body: bytes) -> tuple[list[FileInfo], str | None]:
    def decode(record: Any) -> FileInfo:
        versions = [decode_fields(FileVersion, version) for version in record["versions"]]
        unfinished = [decode_fields(UnfinishedUpload, upload) for upload in record["unfinished"]]
        return FileInfo(record["key"], versions, unfinished)

    page = json.loads(body)
    return [decode(record) for record in page["files"]], page["next"]


class Files:
    """The calls of `AsyncClient` for files. A file has up to 16 GiB, and is stored as chunks below its key."""

    _transport: Transport

    async def put_file(self, key: str, source: Path | Bytes | Stream, *, durability: str | None = None) -> Uploaded:
        """Stores a file, and replaces the versions that the server has. Concurrent puts keep both versions.

        `source` is a path (a `str` is one), bytes, or a blocking binary stream, which is read from its position and stays
        open. The call resumes an interrupted upload whose stored chunks match the source, and fails if the source's length
        or modification time changes meanwhile. A stream that cannot seek, such as a pipe, is sent only once.
        """
        call = Call("PUT", "files", {"key": checked_key(key), "durability": durability})
        async with self._transport.slot(call), Source(self._transport, source) as local:
            return await Upload(self._transport, call, local).run()

    async def get_file(
        self,
        key: str,
        destination: Path | Stream,
        *,
        version: str | None = None,
        stale: bool = False,
        confirmed: bool = False,
        at: str | None = None,
    ) -> FileVersion:
        """Downloads a file's latest version, or the one with this id, and checks its SHA-256.

        A path changes only once all bytes are checked and on disk. A binary stream stays open; discard its bytes after an
        error. For a key without a finished file, the `Error` has the code `key_not_found`.
        """
        options = option_params(ReadOptions(stale=stale, confirmed=confirmed, at=at), ReadOptions)
        call = Call("GET", "files", {"key": checked_key(key), "version": version, **options})
        async with self._transport.slot(call), Destination(self._transport, destination) as local:
            return await Download(self._transport, call, local).run()

    async def files(self, prefix: str = "/", **options: Unpack[ReadOptions]) -> AsyncIterator[FileInfo]:
        """Yields the files at or below a prefix, with their versions and unfinished uploads, in pages of 1,000."""
        after = None
        while True:
            files, after = await self._files_page(prefix, after, options)
            for file in files:
                yield file
            if after is None:
                return

    async def delete_file(
        self, key: str, *, durability: str | None = None, deadline: Duration | None = None
    ) -> RemovedFile:
        """Deletes a file's finished versions."""
        return await self._remove_file(key, {}, WriteOptions(durability=durability, deadline=deadline))

    async def delete_uploads(
        self, key: str, *, force: bool = False, durability: str | None = None, deadline: Duration | None = None
    ) -> RemovedFile:
        """Deletes the server's own unfinished uploads of a file.

        `force` includes those of other nodes, which destroys a version that is still arriving.
        """
        flags = {"unfinished": True, "force": force or None}
        return await self._remove_file(key, flags, WriteOptions(durability=durability, deadline=deadline))

    async def _files_page(
        self, prefix: str, after: str | None, options: ReadOptions
    ) -> tuple[list[FileInfo], str | None]:
        params = {"prefix": checked_key(prefix), "after": after, **option_params(options, ReadOptions)}
        return await self._transport.fetch(Call("GET", "list-files", params), parse_files)

    async def _remove_file(self, key: str, flags: Params, options: WriteOptions) -> RemovedFile:
        params = {"key": checked_key(key), **flags, **option_params(options, WriteOptions)}
        call = Call("DELETE", "files", params, effect="the removal may have taken effect", repeat="unless_written")
        return await self._transport.fetch(call, lambda _, body: decode_fields(RemovedFile, json.loads(body)))
