"""The JavaScript client in Node: its embedded peer, and the calls that the conformance suite does not cover."""

import json
import os
import select
import shutil
import signal
import socket
import stat
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import manual
from cluster import (
    BINARY,
    ENVIRONMENT,
    ROOT,
    TIMEOUT,
    Api,
    Cluster,
    Node,
    certificate,
    is_listening,
    program,
    run,
    wait_until,
)
from conformance.faults import Forwarder, frozen
from conformance.packages import NODE_TOOLS, Packages

LOOPBACK = {"listen": "127.0.0.1:0", "settings": "p2p.mdns = false"}
# Evaluates each line of its input. It ends when that input does, unless the client keeps it running.
APPLICATION = """
import { createInterface } from "node:readline";
import * as kvdb from "kvdb-client/node";
let db;
for await (const line of createInterface(process.stdin)) {
  const result = await eval(`(async () => { ${JSON.parse(line)} })()`).catch((error) => `${error.code}: ${error.message}`);
  console.log(JSON.stringify(result ?? null));
}
"""


class Application:
    def __init__(self, project: Path, path: Path) -> None:
        self.process = subprocess.Popen(
            [program("node"), "--input-type=module", "--eval", APPLICATION],
            cwd=project,
            env=ENVIRONMENT | {"PATH": str(path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def __call__(self, code: str) -> Any:
        assert self.process.stdin
        assert self.process.stdout
        self.process.stdin.write(json.dumps(code).encode() + b"\n")
        self.process.stdin.flush()
        assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"no result of {code}"
        return json.loads(self.process.stdout.readline())

    def start(self, directory: Path, **options: object) -> Any:
        """Returns the peer's URL and token, or the error."""
        arguments = f"{json.dumps(str(directory))}, {json.dumps(LOOPBACK | options)}"
        return self(f"db = await kvdb.startPeer({arguments}); return [db.url, db.token]")

    def end(self, how: str) -> None:
        if how == "close":
            assert self("await db.close()") is None
        if how == "kill":
            self.process.kill()
        self.process.communicate(timeout=TIMEOUT)
        assert self.process.returncode == (-signal.SIGKILL if how == "kill" else 0)


Launch = Callable[..., Application]


@pytest.fixture
def binaries(tmp_path: Path) -> Path:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/kvdb").symlink_to(BINARY)
    return tmp_path / "bin"


@pytest.fixture
def launch(packages: Packages, binaries: Path) -> Iterator[Launch]:
    def start(project: Path = packages.javascript, path: Path = binaries) -> Application:
        application = Application(project, path)
        stack.enter_context(application.process)
        stack.callback(application.process.kill)
        return application

    with ExitStack() as stack:
        yield start


def children(application: Application) -> list[int]:
    pid = application.process.pid
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def test_cases_against_a_mock_pass(packages: Packages) -> None:
    script = shutil.copy(ROOT / "clients/js/test/mock.test.js", packages.javascript)
    run(program("node"), "--test", f"--test-timeout={TIMEOUT * 1000}", script)


@pytest.mark.parametrize("order", ["starter_first", "starter_last"])
@pytest.mark.parametrize("how", ["close", "exit", "kill"])
def test_peer_ends_with_the_last_process(launch: Launch, tmp_path: Path, order: str, how: str) -> None:
    starter, attached = launch(), launch()
    url, token = starter.start(tmp_path / "data")
    assert attached.start(tmp_path / "data", database="other") == [url, token]
    helpers = children(starter) + children(attached)
    first, last = (starter, attached) if order == "starter_first" else (attached, starter)
    first.end(how)
    assert last('await db.put("/key", "kept"); return (await db.get("/key")).text') == "kept"
    assert all(map(is_running, helpers if last is attached else helpers[:1]))
    last.end(how)
    if how != "kill":
        assert not is_listening(int(url.rpartition(":")[2]))
    wait_until(lambda: not any(map(is_running, helpers)))
    again = launch()
    assert again.start(tmp_path / "data", database="other" if last is attached else "default")[1] != token
    assert again('return (await db.get("/key")).text') == "kept"


def test_peers_that_start_together_share_one_node(launch: Launch, tmp_path: Path) -> None:
    start = f"kvdb.startPeer({json.dumps(str(tmp_path / 'data'))}, {json.dumps(LOOPBACK)})"
    urls = launch()(f"return (await Promise.all([1, 2, 3].map(() => {start}))).map((peer) => peer.url)")
    assert urls == [urls[0]] * 3


@pytest.mark.parametrize("client", ["original", "derived"])
def test_death_of_the_peer_fails_calls_watches_and_maps(launch: Launch, tmp_path: Path, client: str) -> None:
    applications = [launch(), launch()]
    for application in applications:
        application.start(tmp_path / "data")
        if client == "derived":
            assert application('db = db.database("notes"); await db.createDatabase()') is None
        application("""
            const map = await db.localMap();
            globalThis.failure = new Promise((resolve) => map.subscribe(() => {}, resolve));
            globalThis.watch = await db.watch("/", { start: "now" });""")
    os.kill(children(applications[0])[0], signal.SIGKILL)
    for application, cause in zip(applications, ["killed by SIGKILL", "has exited"], strict=True):
        for code in "throw await failure", "await watch.next()", 'await db.get("/key")':
            assert cause in application(code)
        application.end("exit")


def test_start_names_its_obstacle(launch: Launch, tmp_path: Path) -> None:
    application = launch()
    assert "not on PATH" in launch(path=tmp_path).start(tmp_path / "data")
    assert "listen must be" in application.start(tmp_path / "data", listen="localhost")
    assert "misspelt" in application.start(tmp_path / "data", settings="misspelt = 1")
    assert "remove http.listen" in application.start(tmp_path / "data", settings='http.listen = "127.0.0.1:1"')
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    assert "other users can write" in application.start(tmp_path / "open")
    application.start(tmp_path / "data")
    assert "same durability" in launch().start(tmp_path / "data", durability="require(2)")


def test_bundled_binary_runs_with_private_files_and_a_secret_token(
    launch: Launch, packages: Packages, tmp_path: Path
) -> None:
    package = tmp_path / "node_modules/kvdb-client"
    shutil.copytree(packages.javascript / "node_modules/kvdb-client", package)
    application = launch(tmp_path, tmp_path / "absent")
    bundled = package / "bin" / application("return `${process.platform}-${process.arch}`")
    bundled.mkdir(parents=True)
    (bundled / "kvdb").symlink_to(BINARY)
    url, token = application.start(tmp_path / "data")
    assert [Api(url, secret).get("/key").status_code for secret in (None, token)] == [401, 404]
    assert token not in application('return (await import("node:util")).inspect(db)')
    assert [path for path in (tmp_path / "data").rglob("*") if stat.S_IMODE(path.stat().st_mode) & 0o077] == []


def test_files_of_a_copied_directory_become_private(launch: Launch, tmp_path: Path) -> None:
    original = tmp_path / "original"
    copy = tmp_path / "copy"
    application = launch()
    application.start(original)
    application('await db.put("/key", "kept"); await db.close()')
    (original / "peers.txt").touch()
    shutil.copytree(original, copy)
    run("chmod", "-R", "go+rX", copy)
    application.start(copy)
    assert application('return (await db.get("/key")).text') == "kept"
    assert [path.name for path in (copy, *copy.iterdir()) if path.stat().st_mode & 0o077] == ["copy", "peers.txt"]


def test_entries_have_their_time(launch: Launch, cluster: Cluster) -> None:
    node = cluster.standalone()
    node.put("/key", b"value")
    written_ms = int(node.get("/key").headers["kvdb-stamp"].partition(".")[0])
    assert written_ms == pytest.approx(time.time() * 1000, abs=3_600_000)
    times = launch()(f"""
        db = kvdb.connect("{node.url}");
        const found = [await db.get("/key"), await db.head("/key"), (await db.localMap()).get("key")];
        found.push(...(await db.getMany(["/key"])), ...(await db.siblings("/key")), ...(await db.list().toArray()));
        return found.map((entry) => entry.time.getTime());""")
    assert times == [written_ms] * 6


def test_peer_reports_the_reach_of_its_ticket_and_waits_until_it_has_synced(launch: Launch, cluster: Cluster) -> None:
    laptop, phone, application = cluster.peer("laptop"), cluster.peer("phone"), launch()
    shared = application(f'db = kvdb.connect("{laptop.url}"); return db.share()')
    assert "works only on this machine" in shared["reach"]
    phone.cli("subscribe", shared["ticket"], "--merge")
    assert "paused" in application('await db.pause(); await db.put("/laptop", ""); await db.waitSynced()')
    phone.put("/phone", b"")
    laptop.json("POST", "/v1/subscriptions", json={"ticket_or_name": "default"})
    assert application("await db.waitSynced()") is None
    assert (laptop.get("/phone").ok, phone.get("/laptop").ok) == (True, True)
    assert phone.process
    with frozen(phone.process):
        error = application('await db.put("/unsent", ""); await db.waitSynced({ timeoutMs: 300 })')
    assert error.startswith(("not_caught_up", "not_held"))
    (member,) = cluster.fleet(1)
    assert "only a peer or an edge replica" in application(f'await kvdb.connect("{member.url}").waitSynced()')


def test_map_shows_every_batch_whole(launch: Launch, cluster: Cluster) -> None:
    shown = launch()(f"""
        db = kvdb.connect("{cluster.standalone().url}");
        const map = await db.localMap();
        const shown = [];
        const done = new Promise((resolve) => map.subscribe((entries) => {{
          shown.push([...entries.values()].map((entry) => entry.text.trim()));
          if (entries.get("/c")?.text === "39") resolve();
        }}));
        for (let round = 0; round < 40; round++) {{
          const value = String(round);
          await db.batch([{{ put: "/a", value }}, {{ put: "/b", value: value.padEnd(round % 2 * 1e5) }}, {{ put: "/c", value }}]);
        }}
        await done;
        return shown;""")
    assert [values for values in shown[1:] if values != [values[0]] * 3] == []


@pytest.mark.parametrize("index", [0, 1, 2])
def test_example_of_the_manual_prints_its_output(
    packages: Packages, binaries: Path, tmp_path: Path, index: int
) -> None:
    (tmp_path / "node_modules").symlink_to(packages.javascript / "node_modules")
    (tmp_path / "main.mjs").write_text(manual.code("clients/javascript.md", "js")[index])
    # The examples use the default addresses and mDNS, so they get a network of their own.
    script = f"{program('ip')} link set lo up && PATH={binaries} {program('node')} main.mjs"
    output = run(program("unshare"), "--net", "--map-root-user", "sh", "-c", script, cwd=tmp_path)
    assert output == manual.code("clients/javascript.md", "text")[index]


def use_proxy(monkeypatch: pytest.MonkeyPatch, scheme: str, address: str) -> None:
    for name, value in {"NODE_USE_ENV_PROXY": "1", f"{scheme}_proxy": f"http://{address}", "no_proxy": ""}.items():
        monkeypatch.setitem(ENVIRONMENT, name, value)
        monkeypatch.setitem(ENVIRONMENT, name.upper(), value)


def test_clients_of_a_peer_use_no_web_proxy(launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        use_proxy(monkeypatch, "http", f"127.0.0.1:{proxy.getsockname()[1]}")
        application = launch()
        application.start(tmp_path / "data")
        assert (
            application("""
            await db.put("/key", "value");
            await db.database("other").createDatabase();
            return (await kvdb.connect(db.url, { token: db.token }).get("/key")).text""")
            == "value"
        )
        assert not select.select([proxy], [], [], 0)[0]
        # The settings are in effect.
        application("fetch(db.url).catch(() => undefined)")
        assert select.select([proxy], [], [], TIMEOUT)[0]


@pytest.fixture
def tls_node(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node with a certificate that applications trust."""
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    cert, key = certificate(tmp_path, "server", *extensions)
    monkeypatch.setitem(ENVIRONMENT, "NODE_EXTRA_CA_CERTS", cert)
    node = cluster.add()
    node.flags += ["--http-tls-cert", cert, "--http-tls-key", key]
    node.start()
    node.url = node.url.replace("http:", "https:")
    return node


def test_call_over_tls_replaces_a_dead_connection(launch: Launch, tls_node: Node) -> None:
    application = launch()
    with Forwarder(tls_node) as forwarder:
        application(f'db = kvdb.connect("https://{forwarder.address}")')
        assert application('await db.put("/key", "value")') is None
        forwarder.connections.clear()
        get = 'return (await db.get("/key", { deadlineMs: 1000 })).text'
        assert "deadline" in application(get)
        # A probe may have opened a second connection, which is dead too.
        assert "value" in [application(get) for _ in range(3)]


def test_call_over_tls_uses_the_web_proxy(launch: Launch, tls_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with Forwarder(tls_node, is_proxy=True) as proxy:
        use_proxy(monkeypatch, "https", proxy.address)
        application = launch()
        application(f'db = kvdb.connect("{tls_node.url}")')
        assert application('await db.put("/key", "value"); return (await db.get("/key")).text') == "value"
        assert proxy.connections


def test_refused_tls_handshake_is_not_retried(
    launch: Launch, tls_node: Node, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(ENVIRONMENT, "NODE_EXTRA_CA_CERTS")
    application = launch()
    for url, cause in {tls_node.url: "certificate", node.url.replace("http:", "https:"): "version"}.items():
        # A client that retried would outlast the test.
        application(f'db = kvdb.connect("{url}", {{ retryForMs: 3_600_000 }})')
        outcome, message = application('return db.put("/key", "").catch((error) => [error.outcome, error.message])')
        assert (outcome, cause in message) == ("not_written", True), message


def test_types_check_in_a_project_without_those_of_node(packages: Packages) -> None:
    (packages.javascript / "typed.ts").write_text("""
        import { connect, type Entry } from "kvdb-client";
        import { startPeer } from "kvdb-client/node";
        const entries: Entry[] = await connect().list("/").toArray();
        const time: Date | undefined = entries[0]?.time;
        const { reach }: { reach: string } = await (await startPeer("data")).share();
        await connect().putFile("/photo", new Blob([]));
        // @ts-expect-error An object is no value.
        await connect().put("/key", { time, reach });""")
    options = ["--noEmit", "--strict", "--module", "nodenext", "--target", "es2022", "typed.ts"]
    run(NODE_TOOLS / ".bin/tsc", *options, cwd=packages.javascript)
