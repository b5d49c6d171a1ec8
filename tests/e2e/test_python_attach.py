"""The processes of one application share the node of `start_peer`."""

import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import kvdb
import pytest

from cluster import BINARY, ROOT, TIMEOUT, program, run, wait_until
from test_python_node import node_pids, value

OPTIONS: dict[str, Any] = {"listen": "127.0.0.1:0", "settings": "p2p.mdns = false"}
# Runs each line of its input, and exits at the end without closing its client.
PROGRAM = """
import json, os, signal, sys, kvdb
def start():
    return kvdb.start_peer(sys.argv[1], **json.loads(sys.argv[2]))
for line in sys.stdin:
    exec(json.loads(line))
    print("done", flush=True)
"""


@pytest.fixture(autouse=True)
def _binary_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "kvdb").symlink_to(BINARY)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "clients/python/src"))


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "data"
    for pid in node_pids(tmp_path / "data"):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Application:
    """A process of the application."""

    def __init__(self, directory: Path) -> None:
        command = [sys.executable, "-X", "dev", "-c", PROGRAM, str(directory), json.dumps(OPTIONS)]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, process_group=0)

    def run(self, code: str) -> None:
        assert self.process.stdin
        assert self.process.stdout
        print(json.dumps(code), file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "done\n", self.process.communicate(timeout=TIMEOUT)[1]

    def end(self, how: str) -> None:
        if how == "close":
            self.run("db.close()")
        elif how == "exit":
            # This also waits until no child has the program's output open.
            _, errors = self.process.communicate(timeout=TIMEOUT)
            assert (self.process.returncode, errors) == (0, "")
        else:
            self.process.kill()
            self.process.wait()

    def discard(self) -> None:
        with self.process, suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


Launcher = Callable[..., Application]


@pytest.fixture
def launch(directory: Path) -> Iterator[Launcher]:
    with ExitStack() as applications:

        def launch(code: str = "db = start()") -> Application:
            application = Application(directory)
            applications.callback(application.discard)
            application.run(code)
            return application

        yield launch


def start(directory: Path, **options: Any) -> kvdb.NodeClient:
    return kvdb.start_peer(directory, **OPTIONS | options)


@pytest.mark.parametrize("how", ["close", "exit", "kill"])
@pytest.mark.parametrize("leaver", ["first", "second"])
def test_node_ends_with_its_last_user(directory: Path, launch: Launcher, leaver: str, how: str) -> None:
    users = [launch(), launch()]
    early, last = users if leaver == "first" else reversed(users)
    early.run("db.put('/early', 'v')")
    early.end(how)
    last.run("assert db.get('/early'); db.put('/last', 'kept')")
    last.end(how)
    if how == "kill":
        wait_until(lambda: not node_pids(directory))
    with kvdb.start(directory) as db:
        assert value(db, "/last") == b"kept"
    wait_until(lambda: not node_pids(directory))


def test_process_attaches_after_the_first_has_gone(directory: Path, launch: Launcher) -> None:
    first = launch()
    with start(directory) as second:
        first.end("kill")
        with start(directory) as third:
            assert (third.url, third.token) == (second.url, second.token)
            second.close()
            third.put("/key", "v")
    assert node_pids(directory) == []


def test_calls_in_one_process_share_a_node_and_leave_nothing(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    def resources() -> tuple[list[str], str]:
        return os.listdir("/proc/self/fd"), Path("/proc/thread-self/children").read_text()

    caplog.set_level(logging.DEBUG)
    before = resources()
    with start(directory) as first, start(directory, database="other") as second:
        assert second.url == first.url
        first.put("/key", "default")
        first.close()
        first.close()
        second.put("/key", "other")
        assert second.version()
    wait_until(lambda: resources() == before)
    assert first.token not in caplog.text
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
    with start(directory) as db:
        assert value(db, "/key") == b"default"


def test_node_stops_cleanly_after_its_attached_last_user(directory: Path) -> None:
    with start(directory) as first, start(directory):
        first.close()
    wait_until(lambda: first._process.status is not None)
    assert first._process.status == 0


def test_exit_with_two_clients_stops_the_node(directory: Path, launch: Launcher) -> None:
    launch("first, second = start(), start()").end("exit")
    assert node_pids(directory) == []


def test_simultaneous_starts_share_one_node(directory: Path, launch: Launcher) -> None:
    applications = [launch("") for _ in range(4)]
    with ThreadPoolExecutor(len(applications)) as threads:
        list(threads.map(lambda each: each.run("db = start(); db.put(f'/{os.getpid()}', db.url)"), applications))
        with start(directory) as db:
            assert [entry.value.decode() for entry in db.list()] == [db.url] * len(applications)
        list(threads.map(lambda each: each.end("exit"), applications))
    wait_until(lambda: not node_pids(directory))


def test_starts_overlap_with_the_last_close(directory: Path) -> None:
    def use(_: int) -> None:
        for _ in range(6):
            with start(directory) as db:
                db.add("/starts", 1)

    with ThreadPoolExecutor() as threads:
        list(threads.map(use, range(3)))
        db = start(directory)
        for _ in range(3):
            closing = threads.submit(db.close)
            db = start(directory)
            closing.result()
    with db:
        assert db.counter("/starts") == 18


def test_death_of_the_node_closes_every_client(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with start(directory) as first:
        (pid,) = node_pids(directory)
        with start(directory) as second:
            second.put("/key", "kept")
            os.kill(pid, signal.SIGKILL)
            wait_until(lambda: "was killed by signal 9" in caplog.text and "had started, has exited" in caplog.text)
            for db in first, second:
                with pytest.raises(kvdb.Error, match="the client is closed"):
                    db.get("/key")
            with start(directory) as third:
                assert value(third, "/key") == b"kept"


def test_derived_client_reports_the_death_of_the_node(directory: Path) -> None:
    with start(directory) as peer:
        with peer.database("notes") as closed_early:
            closed_early.create_database()
        db = peer.database("notes")
        local = db.local_map()
        watch = db.watch(start="now")
        (pid,) = node_pids(directory)
        os.kill(pid, signal.SIGKILL)
        for call in watch.__next__, local.snapshot, lambda: db.get("/key"):
            with pytest.raises(kvdb.Error, match="was killed by signal 9"):
                call()


def test_interrupted_close_leaves_the_node_to_its_other_user(directory: Path, launch: Launcher) -> None:
    first = launch()
    (pid,) = node_pids(directory)
    with start(directory) as second:
        os.kill(pid, signal.SIGSTOP)
        first.run("""
signal.signal(signal.SIGALRM, signal.default_int_handler)
kvdb.Client.close(db)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    db.close()
except KeyboardInterrupt:
    pass
""")
        os.kill(pid, signal.SIGCONT)
        first.end("exit")
        second.put("/key", "v")
    assert node_pids(directory) == []


@pytest.mark.parametrize("parent", ["first", "second"])
def test_forked_child_neither_stops_the_node_nor_keeps_it(directory: Path, launch: Launcher, parent: str) -> None:
    users = [launch(), launch()]
    users[parent == "second"].run("""
if os.fork() == 0:
    db.put("/child", "wrote")
    db.close()
    os._exit(0)
assert os.wait()[1] == 0 and db.get("/child")
if os.fork() == 0:
    signal.pause()
""")
    for user in users:
        user.end("kill")
    wait_until(lambda: not node_pids(directory))


def test_forked_child_attaches_to_outlive_its_parent(directory: Path, launch: Launcher) -> None:
    parent = launch("""
db = start()
if os.fork() == 0:
    own = start()
    own.put("/url", own.url)
    signal.pause()
next(event for event in db.watch() if event.key == "/url")
""")
    parent.end("kill")
    with start(directory) as db:
        assert value(db, "/url") == db.url.encode()
    parent.discard()
    wait_until(lambda: not node_pids(directory))


def test_other_durability_is_refused(directory: Path) -> None:
    with start(directory) as db:
        with pytest.raises(kvdb.Error, match="give all processes the same durability") as failure:
            start(directory, durability="require(2)")
        assert not failure.value.retry
        db.put("/key", "v")
    assert node_pids(directory) == []


def test_other_settings_are_refused_but_none_attach(directory: Path) -> None:
    with start(directory) as db:
        with pytest.raises(kvdb.Error, match="give all processes the same settings"):
            kvdb.start_peer(directory, listen="127.0.0.1:0", settings="p2p.mdns = false\nstore.trash = false")
        with kvdb.start_peer(directory, listen="127.0.0.1:0") as attached:
            assert attached.url == db.url


def test_cli_finds_the_peer_by_its_directory(directory: Path) -> None:
    with start(directory) as db:
        db.put("/key", "mine")
        assert run(BINARY, "get", "/key", KVDB_DATA_DIR=str(directory)) == "mine"
        link = run(BINARY, "console", "--print", KVDB_DATA_DIR=str(directory))
        assert link.strip() == f"{db.url}/ui/#token={db.token}"


@pytest.mark.parametrize("order", [(kvdb.start, start), (start, kvdb.start)], ids=["private", "peer"])
def test_private_node_is_not_shared(directory: Path, order: tuple[Callable[[Path], kvdb.NodeClient], ...]) -> None:
    with order[0](directory) as db:
        with pytest.raises(kvdb.Error, match="in use by another"):
            order[1](directory)
        db.put("/key", "v")


def test_older_binary_runs_a_peer_for_one_process(directory: Path, tmp_path: Path) -> None:
    older = tmp_path / "kvdb"
    older.unlink()
    older.write_text(f'#!/bin/sh\nunset KVDB_OWNER_TOKEN\nexec "{BINARY}" "$@"\n')
    older.chmod(0o700)
    with start(directory) as db:
        with pytest.raises(kvdb.Error, match="in use by another"):
            start(directory)
        db.put("/key", "v")
    assert node_pids(directory) == []


def test_default_peers_start_at_once_beside_kvdb_peer(directory: Path) -> None:
    script = """
import subprocess, sys, kvdb
from concurrent.futures import ThreadPoolExecutor
with subprocess.Popen(["kvdb", "peer", f"--data-dir={sys.argv[1]}"], stdout=subprocess.PIPE) as other:
    try:
        assert other.stdout.readline().startswith(b"ready ")
        a, b, again = ThreadPoolExecutor().map(kvdb.start_peer, [f"{sys.argv[1]}-{name}" for name in "aba"])
        b.subscribe(a.share(), merge=True)
        again.put("/k", "v")
        b.wait_synced(60)
        assert b.get("/k")
    finally:
        other.kill()
"""
    isolated = ["unshare", "--net", "sh", "-c", f'{program("ip")} link set lo up && exec "$@"', "sh"]
    command = [*isolated, sys.executable, "-c", script, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
