"""A node without tokens serves only its own user and root. Needs root, to act as other users."""

import os
import shutil
import signal
import socket
import stat
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Browser, Page, expect

from cluster import ADMIN_TOKEN, BINARY, ENVIRONMENT, TIMEOUT, Api, Cluster, Node, free_port, program, run, wait_until
from console import png, visit

ANN = 60_001
BOB = 65_534
KEY = "/v1/databases/default/keys/diary"
PUT = f"PUT {KEY} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\nx"


def as_user(uid: int) -> list[str]:
    return [program("setpriv"), f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def curl(uid: int, url: str, *flags: str) -> tuple[int, str]:
    """The status and the body."""
    output = run(*as_user(uid), program("curl"), "-q", "-sS", "--noproxy", "*", "-w", "%{http_code}", *flags, url)
    return int(output[-3:]), output[:-3]


def connect(uid: int, port: int, source_port: int = 0) -> socket.socket:
    """A connection of that user. A socket belongs to the user who has created it."""
    os.seteuid(uid)
    try:
        connection = socket.socket()
    finally:
        os.seteuid(0)
    connection.settimeout(TIMEOUT)
    connection.bind(("127.0.0.1", source_port))
    connection.connect(("127.0.0.1", port))
    return connection


def redis(uid: int, node: Node, *commands: str) -> list[str]:
    """The first line of each reply."""
    script = 'exec 3<>"/dev/tcp/127.0.0.1/$0"; for line; do printf "%s\\r\\n" "$line" >&3; read -r reply <&3; echo "$reply"; done'
    return run(*as_user(uid), program("bash"), "-c", script, str(node.redis_port), *commands).splitlines()


def port(node: Api) -> int:
    return int(node.url.rpartition(":")[2])


def freeze(node: Node) -> subprocess.Popen[bytes]:
    """Makes the node accept connections only after their clients have finished with them."""
    assert node.process
    node.process.send_signal(signal.SIGSTOP)
    threads = Path(f"/proc/{node.process.pid}/task")
    wait_until(lambda: all("\tT (stopped)" in (thread / "status").read_text() for thread in threads.iterdir()))
    return node.process


def token_file(node: Node) -> str:
    return (node.directory / "token").read_text().strip()


@pytest.fixture(scope="module")
def binary() -> Iterator[Path]:
    """Other users may not be able to enter the build directory."""
    with TemporaryDirectory(prefix="kvdb-binary-") as directory:
        os.chmod(directory, 0o755)
        yield Path(shutil.copy(BINARY, directory))


@dataclass
class Machine:
    """Runs nodes as Ann."""

    cluster: Cluster
    binary: Path

    def start(self, command: str = "peer", flags: Sequence[str] = (), launcher: Sequence[str] = ()) -> Node:
        node = self.cluster.add()
        node.flags += ["--p2p-mdns", "false", *flags]
        node.start([*as_user(ANN), *launcher, self.binary], command)
        return node

    def cli(self, uid: int, *arguments: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*as_user(uid), self.binary, *arguments],
            env=ENVIRONMENT | variables,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )


@pytest.fixture
def machine(cluster: Cluster, binary: Path) -> Machine:
    os.chown(cluster.directory, ANN, ANN)
    cluster.directory.chmod(0o755)
    return Machine(cluster, binary)


@pytest.mark.parametrize("kind", ["peer", "run", "up", "replica"])
def test_only_the_nodes_user_and_root_are_served_over_http_and_redis(machine: Machine, kind: str) -> None:
    if kind == "replica":
        member = machine.start("up")
        wait_until(member.is_ready)
        node = machine.start("up", ["--join", member.cli("invite", "--replica", "default").strip()])
    else:
        node = machine.start(kind)
    wait_until(node.is_ready)
    for uid in ANN, 0:
        assert curl(uid, node.url + KEY, "-X", "PUT", "-d", "secret")[0] == 200
        assert redis(uid, node, "EXISTS diary", "RESET", "EXISTS diary") == [":1", "+RESET", ":1"]
    # The console's pages use the same routes.
    for path in KEY, "/v1/status", "/v1/token", "/v1/databases", "/metrics", "/no-such-route":
        status, body = curl(BOB, node.url + path)
        assert (status, "another user runs this node" in body, "kvdb token create" in body) == (401, True, True)
    for flags in (), ("-H", "authorization: Bearer kvdb_0123"):
        assert curl(BOB, node.url + KEY, "-X", "PUT", "-d", "forged", *flags)[0] == 401
    for path in "/healthz", "/readyz", "/ui/", "/ui/main.js":
        assert curl(BOB, node.url + path)[0] == 200
    refusals = redis(BOB, node, "SET diary forged", "AUTH anything", "HELLO 2", "GET diary")
    assert [reply.split()[0] for reply in refusals] == ["-NOAUTH", "-WRONGPASS", "-NOAUTH", "-NOAUTH"]
    assert "another user runs this node" in refusals[0]
    refused = machine.cli(BOB, "get", "/diary", "--server", node.url)
    assert (refused.returncode, "KVDB_TOKEN" in refused.stderr) == (2, True)
    assert node.get("/diary").content == b"secret"
    assert stat.S_IMODE(node.directory.stat().st_mode) == 0o700


@pytest.mark.parametrize(("listen", "host"), [("[::1]", "[::1]"), ("127.0.0.1", "[::ffff:127.0.0.1]")])
def test_user_of_an_ipv6_socket_is_known(machine: Machine, listen: str, host: str) -> None:
    node = machine.cluster.add()
    node.flags[node.flags.index("--http-listen") + 1] = f"{listen}:{port(node)}"
    node.flags += ["--p2p-enabled", "false"]
    node.start([*as_user(ANN), machine.binary])
    url = f"http://{host}:{port(node)}/v1/status"
    assert [curl(uid, url, "-H", "host: localhost")[0] for uid in (ANN, 0, BOB)] == [200, 200, 401]


def test_half_closed_connection_keeps_its_user_and_a_closed_one_has_none(machine: Machine) -> None:
    def send(uid: int, port: int, request: str) -> socket.socket:
        connection = connect(uid, port)
        connection.sendall(request.encode())
        connection.shutdown(socket.SHUT_WR)
        return connection

    node = machine.start()
    process = freeze(node)
    send(BOB, port(node), PUT.replace("diary", "forged")).close()
    send(BOB, node.redis_port, "SET forged x\r\n").close()
    with (
        closing(send(BOB, port(node), PUT.replace("diary", "forged"))) as bob,
        closing(send(ANN, port(node), PUT)) as ann,
    ):
        process.send_signal(signal.SIGCONT)
        assert (bob.recv(12), ann.recv(12)) == (b"HTTP/1.1 401", b"HTTP/1.1 200")
    wait_until(lambda: "kvdb_authentication_failures_total 3\n" in node.request("GET", "/metrics").text)
    assert node.cli("ls").split() == ["/diary"]


def test_reset_connection_does_not_get_the_user_of_its_successor(machine: Machine) -> None:
    node = machine.start()
    process = freeze(node)
    source_port = free_port()
    with closing(connect(BOB, port(node), source_port)) as bob:
        bob.sendall(PUT.replace("diary", "forged").encode())
        bob.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with closing(connect(ANN, port(node), source_port)) as ann:
        ann.sendall(PUT.encode())
        process.send_signal(signal.SIGCONT)
        assert ann.recv(12) == b"HTTP/1.1 200"
        wait_until(lambda: "kvdb_authentication_failures_total 1\n" in node.request("GET", "/metrics").text)
    assert node.cli("ls").split() == ["/diary"]


def test_token_file_stands_for_the_user_only_until_the_node_has_tokens(machine: Machine) -> None:
    node = machine.start()
    secret = token_file(node)
    bearer = ("-H", f"authorization: Bearer {secret}")
    assert curl(BOB, node.url + KEY, "-X", "PUT", "-d", "v", *bearer)[0] == 200
    assert redis(BOB, node, f"AUTH {secret}", "EXISTS diary") == ["+OK", ":1"]
    assert subprocess.run([*as_user(BOB), "cat", node.directory / "token"], capture_output=True, check=False).returncode

    own = {"KVDB_DATA_DIR": str(node.directory)}
    create = ["token", "create", "root", "--scope", "read,write,admin"]
    assert "--require-tokens" in machine.cli(ANN, *create, **own).stderr
    created = machine.cli(ANN, *create, "--require-tokens", **own).stdout.strip()
    assert machine.cli(BOB, "get", "/diary", KVDB_SERVER=node.url, KVDB_TOKEN=created).stdout == "v"
    assert curl(ANN, node.url + KEY, *bearer)[0] == 401
    refused = machine.cli(ANN, "get", "/diary", **own)
    assert (refused.returncode, "missing token" in refused.stderr) == (2, True)

    configured = machine.cluster.standalone(ADMIN_TOKEN)
    assert Api(configured.url, token_file(configured)).get("/diary").status_code == 401


def test_node_that_cannot_tell_users_apart_needs_the_token_of_everybody(machine: Machine, page: Page) -> None:
    """In a user namespace without a map, the node and all clients have the overflow id."""
    node = machine.start(launcher=[program("unshare"), "--user"])
    for uid in ANN, 0, BOB:
        status, body = curl(uid, node.url + KEY)
        assert (status, "the file `token`" in body) == (401, True)
    assert redis(ANN, node, "PING")[0].startswith("-NOAUTH")
    own = {"KVDB_DATA_DIR": str(node.directory)}
    assert machine.cli(ANN, "put", "/diary", "v", **own).returncode == 0
    page.goto(machine.cli(ANN, "console", "--print", **own).stdout.strip())
    expect(page.get_by_text("diary")).to_be_visible()


def test_node_of_the_user_with_the_overflow_id_serves_that_user(machine: Machine) -> None:
    os.chown(machine.cluster.directory, BOB, BOB)
    node = machine.cluster.add()
    node.flags += ["--p2p-enabled", "false"]
    node.start([*as_user(BOB), machine.binary])
    assert [curl(uid, f"{node.url}/v1/status")[0] for uid in (BOB, ANN)] == [200, 401]


@pytest.mark.parametrize("header", ["forwarded: for=192.0.2.1", "via: 1.1 a", "x-forwarded-for: ::1", "x-real-ip: ::1"])
def test_proxy_that_names_itself_does_not_lend_its_user(node: Node, header: str) -> None:
    assert curl(0, f"{node.url}/v1/status", "-H", header)[0] == 401
    assert curl(0, f"{node.url}/v1/status", "-H", header, "-H", f"authorization: Bearer {token_file(node)}")[0] == 200


def test_page_on_another_local_port_gets_nothing_unless_it_is_listed(cluster: Cluster, browser: Browser) -> None:
    attempts = """async (url) => {
      const keys = `${url}/v1/databases/default`;
      const read = await fetch(`${keys}/keys/image`).then((response) => response.ok, () => false);
      const image = Object.assign(new Image(), { src: `${keys}/keys/image` });
      const shown = await image.decode().then(() => true, () => false);
      await fetch(`${keys}/delete-prefix?prefix=/notes`, { method: "POST", mode: "no-cors" });
      return [read, shown];
    }"""
    # Any response of another node serves as a page of that origin.
    listed = cluster.peer("listed")
    unlisted = cluster.peer("unlisted")
    node = cluster.add()
    node.flags += ["--http-allowed-origins", listed.url, "--p2p-enabled", "false"]
    node.start()
    node.put("/image", png(1, 1))
    with browser.new_context() as context:
        page = context.new_page()
        for site, is_served in (unlisted, False), (listed, True), (node, True):
            node.put("/notes/1", b"v")
            page.goto(f"{site.url}/healthz")
            assert page.evaluate(attempts, node.url) == [is_served, is_served]
            assert node.get("/notes/1").status_code == (404 if is_served else 200)
        page.goto(f"{unlisted.url}/healthz")
        page.evaluate("(url) => { location = url }", f"{node.url}/ui/#view=keys")
        expect(page.get_by_text("image")).to_be_visible()


def test_console_asks_for_a_token_if_the_node_refuses_the_browser(machine: Machine, page: Page) -> None:
    node = machine.start()
    node.put("/diary", b"v")
    page.set_extra_http_headers({"x-forwarded-for": "192.0.2.1"})
    visit(page, node, view="keys")
    expect(page.get_by_role("dialog", name="Sign in")).to_be_visible()
    expect(page.get_by_text("diary")).to_have_count(0)


def test_new_data_directories_are_private(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add()
    node.flags += ["--store-directories", str(tmp_path / "second"), "--p2p-enabled", "false"]
    node.start()
    node.cli("backup", tmp_path / "backup")
    run(BINARY, "init", "--data-dir", tmp_path / "parent/init")
    run(BINARY, "restore", tmp_path / "backup", tmp_path / "restored", tmp_path / "restored-second")
    directories = [
        node.directory,
        *(tmp_path / name for name in ("second", "parent/init", "restored", "restored-second")),
    ]
    assert [stat.S_IMODE(directory.stat().st_mode) for directory in directories] == [0o700] * 5
