"""A real Redis server, and a client that keeps the exact types of replies."""

import shutil
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from cluster import TIMEOUT, free_port, program, server

Command = Sequence[bytes]
# The type byte, and the text or the items.
Reply = tuple[bytes, "bytes | list[Reply]"]


@contextmanager
def redis_server(*flags: str) -> Iterator[int]:
    """Yields the port. Debian's redis-check-rdb is the server, and acts by the name that it is called by."""
    executable, port = shutil.which("redis-server") or program("redis-check-rdb"), free_port()
    with TemporaryDirectory(prefix="kvdb-redis-") as directory:
        own = ["--bind", "127.0.0.1", "--port", str(port), "--dir", directory, "--save", "", "--logfile", "log"]
        with server(port, "redis-server", *own, *flags, executable=executable):
            yield port


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.file = self.socket.makefile("rb")

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        self.socket.sendall(
            b"".join(
                b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
                for words in commands
            )
        )
        return [self.receive() for _ in commands]

    def call(self, line: str) -> Reply:
        return self.pipeline([line.encode().split()])[0]

    def receive(self) -> Reply:
        line = self.file.readline()
        assert line.endswith(b"\r\n"), "the connection closed"
        kind, text = line[:1], line[1:-2]
        if kind in b"*>%" and text != b"-1":
            return kind, [self.receive() for _ in range(int(text) * (2 if kind == b"%" else 1))]
        if kind == b"$" and text != b"-1":
            return b"bulk", self.file.read(int(text) + 2)[:-2]
        return kind, text
