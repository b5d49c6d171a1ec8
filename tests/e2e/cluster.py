"""Runs kvdb nodes as processes on loopback."""

import os
import select
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import requests

ROOT = Path(__file__).parents[2]
BINARY = Path(os.environ.get("KVDB_TEST_BINARY", ROOT / "target/debug/kvdb")).resolve()
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVDB_")}
ADMIN_TOKEN = "admin-token-for-tests"
TIMEOUT = 60
# A Windows node cannot tell which user has connected, so it needs a token of every client.
DEFAULT_TOKEN = ADMIN_TOKEN if "KVDB_TEST_WINDOWS" in os.environ else None


def program(name: str) -> str:
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    assert path, f"{name} is missing; run scripts/setup.sh --ci"
    return path


def reserved_ports() -> Iterator[int]:
    """Reserves blocks of ports by listening on the first of each, as tests/harness/src/ports.rs does."""
    first, blocks, size = 10_000, 400, 50
    with ExitStack() as reservations:
        for block in range(blocks):
            start = first + (os.getpid() + block) % blocks * size
            try:
                reservations.enter_context(socket.create_server(("127.0.0.1", start)))
            except OSError:
                continue
            yield from range(start + 1, start + size)


PORTS = reserved_ports()


def free_port() -> int:
    return next(port for port in PORTS if not is_listening(port))


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"the condition is still false after {TIMEOUT} s"
        time.sleep(0.1)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def server(
    port: int, *command: str | Path, executable: str | None = None, **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program that listens on the port."""
    with subprocess.Popen(command, executable=executable, env=ENVIRONMENT | variables) as process:
        try:
            wait_until(lambda: process.poll() is not None or is_listening(port))
            assert process.poll() is None, f"{command[0]} exited"
            yield process
        finally:
            process.kill()


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    done = subprocess.run(
        command, cwd=cwd, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=10 * TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def certificate(directory: Path, name: str, *options: str) -> tuple[str, str]:
    """Creates a certificate with these options of `openssl req`, and returns its path and that of its key."""
    cert, key = f"{directory}/{name}.pem", f"{directory}/{name}.key"
    command = ["req", "-x509", "-noenc", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    run(program("openssl"), *command, "-subj", f"/CN={name}", "-out", cert, "-keyout", key, *options)
    return cert, key


class Api:
    """The HTTP API of a node, directly or through a proxy."""

    def __init__(self, url: str, token: str | None = None) -> None:
        self.url = url
        self.token = token

    def request(
        self, method: str, path: str, headers: dict[str, str] | None = None, **options: Any
    ) -> requests.Response:
        """A path without a leading slash is relative to the default database."""
        base = "" if path.startswith("/") else "/v1/databases/default/"
        credentials = {"authorization": f"Bearer {self.token}"} if self.token else {}
        return requests.request(
            method, self.url + base + path, headers=credentials | (headers or {}), timeout=TIMEOUT, **options
        )

    def json(self, method: str, path: str, **options: Any) -> Any:
        response = self.request(method, path, **options)
        assert response.ok, response.text
        return response.json()

    def put(self, key: str, value: bytes, **query: str | int) -> None:
        self.json("PUT", "keys", params={"key": key, **query}, data=value)

    def get(self, key: str) -> requests.Response:
        return self.request("GET", "keys", params={"key": key})

    def cli(self, *arguments: str | Path) -> str:
        return run(BINARY, *arguments, "--server", self.url, *(["--token", self.token] if self.token else []))


class Node(Api):
    """A node that keeps its ports and data across restarts."""

    def __init__(self, directory: Path, token: str | None) -> None:
        listen = f"127.0.0.1:{free_port()}"
        super().__init__(f"http://{listen}", token)
        self.directory = directory
        self.address = f"/ip4/127.0.0.1/tcp/{free_port()}"
        self.flags = ["--data-dir", str(directory), "--http-listen", listen, "--p2p-listen", self.address]
        self.redis_port = free_port()
        self.flags += ["--redis-listen", f"127.0.0.1:{self.redis_port}"]
        self.redis_url = f"redis://{f':{token}@' if token else ''}127.0.0.1:{self.redis_port}"
        self.process: subprocess.Popen[bytes] | None = None

    def init(self) -> str:
        """Creates the node's identity and returns its peer id."""
        return run(BINARY, "init", "--data-dir", self.directory).split()[1]

    def start(self, launcher: Sequence[str | Path] = (BINARY,), command: str = "run") -> None:
        tokens = {"KVDB_HTTP_TOKENS": f"read+write+admin={self.token}"} if self.token else {}
        self.process = subprocess.Popen(
            [*launcher, command, *self.flags],
            cwd=self.directory.parent,
            env=ENVIRONMENT | tokens,
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout
        assert select.select([self.process.stdout], [], [], TIMEOUT)[0], "the node did not start"
        assert self.process.stdout.readline().startswith(b"ready "), "the node exited"

    def is_ready(self) -> bool:
        return self.request("GET", "/readyz").ok

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None


class Cluster:
    """Owns the nodes of one test."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: list[Node] = []

    def add(self, token: str | None = None) -> Node:
        self.nodes.append(Node(self.directory / f"node-{len(self.nodes) + 1}", token or DEFAULT_TOKEN))
        return self.nodes[-1]

    def standalone(self, token: str | None = None) -> Node:
        node = self.add(token)
        node.start()
        return node

    def pair(self) -> tuple[Node, Node]:
        """Two standalone nodes that admit each other, but are not connected."""
        first, second = self.add(), self.add()
        first.flags += ["--p2p-allow", second.init()]
        second.flags += ["--p2p-allow", first.init()]
        first.start()
        second.start()
        return first, second

    def peer(self, name: str, token: str | None = None) -> Node:
        node = self.add(token)
        node.flags += ["--name", name, "--p2p-mdns", "false"]
        node.start(command="peer")
        return node

    def fleet(self, size: int, token: str | None = None, launcher: Sequence[str | Path] = (BINARY,)) -> list[Node]:
        """Returns once the default database has all its holders."""
        nodes = [self.add(token) for _ in range(size)]
        members = ",".join(node.init() for node in nodes)
        for node in nodes:
            others = ",".join(other.address for other in nodes if other is not node)
            node.flags += ["--fleet-members", members, "--fleet-name", node.directory.name, "--p2p-bootstrap", others]
            node.start(launcher)

        def is_ready(node: Node) -> bool:
            placement = node.request("GET", "/v1/fleet/placement/default").json()
            return len(placement.get("ready", [])) == min(size, 3) and node.request("GET", "heads").ok

        wait_until(lambda: all(map(is_ready, nodes)))
        return nodes

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
