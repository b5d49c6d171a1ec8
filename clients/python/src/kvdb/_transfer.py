"""Uploads and downloads of files, whose retries continue where the last attempt has ended."""

import json
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from ._errors import Error, MaybeWritten, Misconfigured, Outcome
from ._local import Destination, Source
from ._model import decode_fields
from ._server import Response, Server
from ._transport import Call, Transport

# Before an upload resumes, its server hashes up to 16 GiB. Probes detect a frozen server sooner.
UPLOAD_RESPONSE_TIMEOUT = 600.0
# More than a server's disk or quota can have left after it has refused a chunk.
PROBE_BYTES = 8 << 20
NO_SPACE = ("disk_full", "history_full")


@dataclass(frozen=True, slots=True)
class FileVersion:
    """A version of a file. `sha256` is in hex, and `modified_ms` is Unix time by the writer's clock."""

    id: str
    length: int
    sha256: str
    modified_ms: int


@dataclass(frozen=True, slots=True)
class Uploaded:
    """A stored file.

    Attributes:
        id: The id of the new version.
        resumed: The number of bytes that an earlier attempt or call had stored.
        dot: The dot of the write that finished the file, for `at`.
    """

    id: str
    length: int
    sha256: str
    resumed: int
    dot: str | None


@dataclass(frozen=True, slots=True)
class Offer:
    """The start of a file that an unfinished upload has stored."""

    id: str
    offset: int
    sha256: str


async def read_offers(response: Response) -> list[Offer]:
    return [decode_fields(Offer, record) for record in json.loads(await response.read_body())["uploads"]]


async def read_uploaded(response: Response) -> Uploaded:
    return decode_fields(Uploaded, json.loads(await response.read_body()))


class Upload:
    """A file can exist only after an attempt has sent the end of its body."""

    def __init__(self, transport: Transport, call: Call, source: Source) -> None:
        self._transport = transport
        self._call = replace(call, urgent=True, response_timeout=UPLOAD_RESPONSE_TIMEOUT)
        self._source = source
        self._offset = -1
        """Where the latest body began."""
        self._has_ended = False
        self._outcome: Outcome = "not_written"
        self._unanswered: Error | None = None
        """The failure of an attempt that may have stored the file."""
        self._has_given_up = False
        self._refusals = 0

    async def run(self) -> Uploaded:
        await self._source.run(self._source.open)
        try:
            return await self._transport.retry(self._call, self._attempt, self._may_repeat, lambda: self._offset)
        except Error as error:
            if self._outcome != "not_written":
                message = f"{error}; the file may have been stored"
                raise MaybeWritten(message, error.code, self._outcome, error.retry) from error.__cause__
            if isinstance(error, Misconfigured):
                raise Error(str(error), error.code, retry=error.retry) from error.__cause__
            error.outcome = "not_written"
            raise

    @property
    def _is_spent(self) -> bool:
        return self._source.length is None and self._source.position > 0

    def _may_repeat(self, error: Error) -> bool:
        # Another member may have space, but waiting will hardly free enough for a file.
        self._refusals += error.code in NO_SPACE
        is_safe = not self._is_spent and self._outcome != "written" and not self._has_given_up
        return is_safe and self._refusals < len(self._transport.servers)

    async def _prepare(self, server: Server, length: int | None) -> Sequence[Offer]:
        call = replace(self._call, method="POST", route="uploads", params={**self._call.params, "length": length})
        return await self._transport.attempt(server, call, read_offers)

    async def _attempt(self, server: Server) -> Uploaded:
        source = self._source
        params = {**self._call.params, "length": source.length}
        for offer in await self._prepare(server, source.length):
            if await source.run(source.starts_with, offer.offset, offer.sha256):
                params.update(resume=offer.id, offset=offer.offset, sha256=offer.sha256)
                break
        else:
            if self._unanswered:
                # A new upload would replace the writes in between.
                self._has_given_up = True
                raise self._unanswered
            await source.run(source.rewind)
        self._offset = source.position
        self._has_ended = False
        call = replace(self._call, params=params, pieces=self._next_piece)
        try:
            return await self._transport.attempt(server, call, read_uploaded)
        except Error as error:
            if self._has_ended and error.outcome != "not_written":
                self._outcome = error.outcome
                self._unanswered = error
            elif self._is_spent and error.code is None and error.retry:
                await self._raise_refusal(server)
            raise

    async def _next_piece(self) -> bytes:
        piece = await self._source.run(self._source.read)
        self._has_ended = not piece
        return piece

    async def _raise_refusal(self, server: Server) -> None:
        """A server that refuses a chunk closes the connection, which can lose its response."""
        try:
            await self._prepare(server, self._source.position + PROBE_BYTES)
        except Error as error:
            if error.code is not None:
                raise


class Download:
    """After the first response, every attempt asks for the rest of that version."""

    def __init__(self, transport: Transport, call: Call, destination: Destination) -> None:
        self._transport = transport
        self._call = replace(call, urgent=True)
        self._destination = destination
        self._version: FileVersion | None = None

    async def run(self) -> FileVersion:
        destination = self._destination
        await destination.run(destination.open)
        try:
            version = await self._transport.retry(self._call, self._attempt, progress=lambda: destination.position)
        except Error as error:
            if self._version is None:
                raise Error(str(error), error.code, retry=error.retry) from error.__cause__
            message = f"the download ended after {destination.position} of {self._version.length} bytes: {error}"
            # The version is gone, but the key may have another.
            is_gone = error.code == "key_not_found"
            raise Error(message, None if is_gone else error.code, retry=error.retry or is_gone) from error.__cause__
        if destination.hasher.hexdigest() != version.sha256:
            raise Error("the downloaded bytes do not have the file's SHA-256", retry=True)
        await destination.run(destination.finish)
        return version

    async def _attempt(self, server: Server) -> FileVersion:
        call = self._call
        position = self._destination.position
        if self._version and position:
            if position >= self._version.length:
                return self._version
            params = {**call.params, "version": self._version.id}
            call = replace(call, params=params, headers={"range": f"bytes={position}-"})
        return await self._transport.attempt(server, call, self._receive)

    async def _receive(self, response: Response) -> FileVersion:
        destination = self._destination
        headers = response.headers
        if destination.position and response.status != 206:
            raise ValueError("it ignores the range")
        if self._version is None or not destination.position:
            length = int(headers["kvdb-length"])
            modified_ms = int(headers["kvdb-modified-ms"])
            self._version = FileVersion(headers["kvdb-version"], length, headers["kvdb-sha256"], modified_ms)
        with closing(response):
            while (piece := await response.read_chunk()) is not None:
                if destination.position + len(piece) > self._version.length:
                    raise ValueError("it is longer than the file")
                await destination.run(destination.write, piece)
        if destination.position < self._version.length:
            raise ConnectionError("the response ended early")
        return self._version
