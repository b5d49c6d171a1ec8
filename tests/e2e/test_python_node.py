"""Nodes that a Python program starts for itself. Needs root, to act as another user."""

import errno
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import kvdb
import pytest

from cluster import BINARY, ROOT, TIMEOUT, Api, Cluster, free_port, program, run, server, wait_until

OTHER_USER = 65534


@pytest.fixture
def directory() -> Iterator[Path]:
    """A missing directory whose parent every user can enter."""
    with TemporaryDirectory(prefix="kvdb-python-") as parent:
        os.chmod(parent, 0o755)
        yield Path(parent, "data")


@pytest.fixture(autouse=True)
def _binary_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "kvdb").symlink_to(BINARY)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "clients/python/src"))


class Member(Api):
    """The only member of a private fleet, which has the key /price."""

    def __init__(self, cluster: Cluster) -> None:
        self.node = cluster.add()
        super().__init__(self.node.url)
        self.start()
        self.put("/price", b"7")

    def start(self) -> None:
        self.node.start(command="up")

    def invite(self, *options: str) -> str:
        return self.cli("invite", "--replica=default", *options)


@pytest.fixture
def member(cluster: Cluster) -> Member:
    return Member(cluster)


def value(db: kvdb.Client, key: str) -> bytes | None:
    entry = db.get(key)
    return entry.value if entry else None


def node_pids(directory: Path) -> list[int]:
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if f"--data-dir={directory}\0".encode() in path.read_bytes():
                pids.append(int(path.parent.name))
    return pids


def sockets(pid: int, *options: str) -> list[str]:
    """The local addresses of a process's TCP and UDP sockets."""
    return [line.split()[4] for line in run(program("ss"), "-Htunp", *options).splitlines() if f"pid={pid}," in line]


@contextmanager
def python(directory: Path, code: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a program with a node until it has run the code. It then waits for its input to close."""
    prelude = "import os, sys, kvdb\ndb = kvdb.start(sys.argv[1])\ndb.put('/key', 'kept')\n"
    command = [sys.executable, "-c", f"{prelude}{code}\nprint('done', flush=True)\nsys.stdin.read()", str(directory)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == "done\n"
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            for pid in node_pids(directory):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def as_other_user(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, user=OTHER_USER, group=OTHER_USER, extra_groups=[], env={}, capture_output=True, text=True, check=False
    )


def readable_by_other_user(directory: Path) -> list[str]:
    return as_other_user(program("env"), "--chdir=/", program("find"), directory, "-readable").stdout.splitlines()


def test_restart_keeps_the_data_and_changes_the_token(directory: Path) -> None:
    with kvdb.start(directory, database="shop") as first:
        first.put("/key", "kept")
    assert node_pids(directory) == []
    first.close()
    with kvdb.start(directory, database="shop") as db, kvdb.Client(db.url, database="shop", token=db.token) as other:
        assert value(other, "/key") == b"kept"
        assert db.token != first.token


def test_close_leaves_no_descriptor_or_process(directory: Path) -> None:
    def resources() -> tuple[list[str], str]:
        return os.listdir("/proc/self/fd"), Path("/proc/thread-self/children").read_text()

    before = resources()
    kvdb.start(directory).close()
    assert resources() == before


def test_exit_stops_the_node_after_the_programs_exit_handlers(directory: Path) -> None:
    code = """
import atexit, logging
logging.basicConfig(level="INFO", stream=sys.stdout)
atexit.register(db.put, "/key", "last")
"""
    with python(directory, code) as process:
        assert "daemon::cli::serve: stopped" in process.communicate(timeout=TIMEOUT)[0]
        assert node_pids(directory) == []
    with kvdb.start(directory) as db:
        assert value(db, "/key") == b"last"


@pytest.mark.parametrize("code", ["", "if os.fork() == 0: __import__('signal').pause()"], ids=["alone", "forked"])
def test_killed_program_takes_its_node_along_and_can_restart_at_once(directory: Path, code: str) -> None:
    with python(directory, code) as process:
        process.kill()
        with kvdb.start(directory) as db:
            assert value(db, "/key") == b"kept"


def test_node_outlives_the_thread_that_started_it(directory: Path) -> None:
    with ThreadPoolExecutor() as threads:
        db = threads.submit(kvdb.start, directory).result()
    with db:
        db.put("/key", "value")


@pytest.mark.parametrize("ending", ["sys.exit()", "db.close(); os._exit(0)"])
def test_forked_child_uses_the_node_and_does_not_stop_it(directory: Path, ending: str) -> None:
    code = f"""
if os.fork() == 0:
    db.put("/child", "wrote")
    {ending}
assert os.wait()[1] == 0 and db.get("/child")
"""
    with python(directory, code):
        assert len(node_pids(directory)) == 1


def test_ctrl_c_leaves_the_node_to_the_program(directory: Path) -> None:
    code = """
import signal
signal.signal(signal.SIGINT, lambda *_: None)
os.killpg(0, signal.SIGINT)
for _ in range(20): db.put("/key", "after")
"""
    with python(directory, code):
        assert len(node_pids(directory)) == 1


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
def test_signal_to_the_whole_service_leaves_the_node_to_the_program(directory: Path, stop: int) -> None:
    code = f"""
import signal
signal.signal({stop}, lambda *_: None)
print("done", flush=True)
sys.stdin.read()
for _ in range(20): db.put("/key", "after")
db.close()
assert db._process.status == 0
"""
    with python(directory, code) as process:
        for pid in process.pid, *node_pids(directory):
            os.kill(pid, stop)
        assert process.communicate(timeout=TIMEOUT)[0] == "done\n"


def test_death_of_the_node_fails_its_watches_and_maps(directory: Path) -> None:
    with kvdb.start(directory) as db, db.watch("/", start="now") as watch, db.local_map("/") as local:
        threading.Timer(0.5, os.kill, [node_pids(directory)[0], signal.SIGKILL]).start()
        for read in lambda: list(watch), lambda: len(local), lambda: db.get("/key"):
            with pytest.raises(kvdb.Error, match="was killed by signal 9; start the node again"):
                read()


def test_death_of_the_node_is_logged(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with kvdb.start(directory) as db:
        os.kill(node_pids(directory)[0], signal.SIGKILL)
        wait_until(lambda: f"the node at {db.url} was killed by signal 9" in caplog.text)


@pytest.mark.parametrize("kind", ["private", "replica"])
def test_other_user_reaches_neither_data_nor_secrets(directory: Path, cluster: Cluster, kind: str) -> None:
    directory.mkdir(0o755)
    invitation = Member(cluster).invite() if kind == "replica" else None
    with kvdb.start_replica(directory, invitation) if invitation else kvdb.start(directory) as db:
        db.put("/key", "secret")
        (pid,) = node_pids(directory)
        assert sockets(pid, "--listening") == [db.url.removeprefix("http://")]

        curl = [program("curl"), "--silent", "--output", os.devnull, "--write-out", "%{http_code}"]
        key = "/v1/databases/default/keys/key"
        assert as_other_user(*curl, "--oauth2-bearer", db.token, db.url + key).stdout == "200"
        for method, path in [("GET", key), ("PUT", key), ("GET", "/v1/status"), ("GET", "/metrics")]:
            assert as_other_user(*curl, "--request", method, db.url + path).stdout == "401", path

        assert readable_by_other_user(directory) == [str(directory)]
        visible = as_other_user(program("cat"), f"/proc/{pid}/cmdline", f"/proc/{pid}/environ").stdout
        assert "--data-dir" in visible
        assert db.token not in visible
        assert "kvdb1_" not in visible


def test_directories_are_private_even_if_copied(directory: Path) -> None:
    kvdb.start(directory).close()
    assert directory.stat().st_mode & 0o777 == 0o700
    run("chmod", "-R", "go+rX", directory)
    with kvdb.start(directory):
        assert readable_by_other_user(directory) == [str(directory)]


@pytest.mark.parametrize(("mode", "owner", "group"), [(0o777, 0, 0), (0o770, 0, OTHER_USER), (0o700, OTHER_USER, 0)])
def test_directory_that_others_can_write_is_refused(directory: Path, mode: int, owner: int, group: int) -> None:
    directory.mkdir()
    directory.chmod(mode)
    os.chown(directory, owner, group)
    with pytest.raises(kvdb.Error, match="other users can write"):
        kvdb.start(directory)


def test_variables_and_configuration_files_are_ignored(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory.mkdir()
    (directory / "kvdb.toml").write_text(f'[redis]\nlisten = "127.0.0.1:{free_port()}"\n')
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(directory.parent / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", systemd.getsockname())
        monkeypatch.setenv("KVDB_CONFIG", str(directory / "kvdb.toml"))
        monkeypatch.setenv("KVDB_REDIS_LISTEN", f"127.0.0.1:{free_port()}")
        with kvdb.start(directory) as db:
            (pid,) = node_pids(directory)
            assert sockets(pid, "--all") == [db.url.removeprefix("http://")]
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)


def test_directory_in_use_is_reported_and_its_node_continues(directory: Path) -> None:
    with kvdb.start(directory) as db:
        with pytest.raises(kvdb.Error, match=f"{directory}: it exited with status 3: .* in use by another") as failure:
            kvdb.start(directory)
        assert failure.value.retry
        db.put("/key", "value")


@pytest.mark.parametrize(("path", "cause"), [(".", "it exited with status 2: .*"), ("new", ".*")])
def test_unwritable_directory_is_reported(directory: Path, path: str, cause: str) -> None:
    directory.mkdir(0o500)
    # Without this capability, modes apply to root too.
    command = [program("setpriv"), "--bounding-set=-dac_override", sys.executable, "-c"]
    code = f"import kvdb; kvdb.start('{directory / path}')"
    done = subprocess.run([*command, code], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert re.search(f"Error: cannot start a node in {directory / path}: {cause}Permission denied", done.stderr)


def test_missing_binary_is_reported(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(directory))
    with pytest.raises(kvdb.Error, match="`kvdb` is not on PATH"):
        kvdb.start(directory)
    assert not directory.exists()


def test_replica_has_the_data_at_once_and_restarts_offline(directory: Path, member: Member) -> None:
    for number in range(5):
        member.put(f"/large/{number}", os.urandom(1 << 20))
    invitation = member.invite()
    with kvdb.start_replica(directory, invitation) as db:
        assert len(list(db.list(keys_only=True))) == 6
    member.node.kill()
    with kvdb.start_replica(directory, invitation) as db:
        db.put("/sale", "offline")
    with kvdb.start_replica(directory) as db:
        assert value(db, "/price") == b"7"
        member.start()
        db.wait_sent(TIMEOUT)
    assert member.get("/sale").content == b"offline"


def test_first_start_waits_for_all_granted_databases(
    directory: Path, member: Member, caplog: pytest.LogCaptureFixture
) -> None:
    member.cli("db", "create", "config")
    for number in range(8):
        member.json("PUT", f"/v1/databases/config/keys/{number}", data=os.urandom(1 << 20))
    with kvdb.start_replica(directory, member.cli("invite", "--replica=default,config,absent")) as db:
        member.node.kill()
        with kvdb.Client(db.url, database="config", token=db.token) as config:
            assert len(list(config.list(keys_only=True))) == 8
    assert "may seem absent" not in caplog.text


def test_replica_takes_a_name_and_settings(directory: Path, member: Member) -> None:
    port = free_port()
    settings = f'fleet.name = "other"\n[p2p]\nlisten = ["/ip4/127.0.0.1/tcp/{port}"]\nproxy = "till:sesame@127.0.0.1:{free_port()}"'
    with kvdb.start_replica(directory, member.invite(), name="till-7", settings=settings):
        (pid,) = node_pids(directory)
        assert "till-7" in member.cli("replicas")
        assert f"127.0.0.1:{port}" in sockets(pid, "--listening")
        assert "sesame" not in Path(f"/proc/{pid}/cmdline").read_text()
    with pytest.raises(kvdb.Error, match="p2p.ca_file = missing.pem: cannot be read"):
        kvdb.start_replica(directory, ca_file=Path("missing.pem"))


def test_bad_settings_are_reported(directory: Path) -> None:
    for settings, kind, cause in [
        ("store.cache = 8", kvdb.Error, "settings: line 1: store.cache: unknown key"),
        ("store.block_cache_mib = 0", kvdb.Error, "store.block_cache_mib = 0"),
        ("[http]\nlisten = '127.0.0.1:0'", ValueError, "remove http.listen"),
        ("log: debug", ValueError, "format of kvdb.toml: .*line 1"),
    ]:
        with pytest.raises(kind, match=cause):
            kvdb.start(directory, settings=settings)


def test_removed_replica_is_reported(directory: Path, member: Member) -> None:
    with kvdb.start_replica(directory, member.invite()) as db:
        member.cli("replicas", "remove", Api(db.url, db.token).json("GET", "/v1/status")["peer_id"], "--yes")
        wait_until(lambda: not Api(db.url).request("GET", "/readyz").ok)
    with pytest.raises(kvdb.Error, match="removed from its fleet") as failure:
        kvdb.start_replica(directory)
    assert not failure.value.retry
    assert node_pids(directory) == []


def assert_times_out(directory: Path, invitation: str | None, cause: str) -> None:
    """Raises the timeout of a start with the database `sales` until the node gets as far as the cause."""
    for timeout in 4, 15, TIMEOUT:
        with pytest.raises(kvdb.Error) as failure:
            kvdb.start_replica(directory, invitation, database="sales", timeout=timeout)
        assert failure.value.retry, failure.value
        if cause in str(failure.value):
            return
    raise failure.value


def test_start_waits_for_a_granted_database_that_is_created_later(directory: Path, member: Member) -> None:
    invitation = member.cli("invite", "--replica=default,sales")
    kvdb.start_replica(directory, invitation).close()
    assert_times_out(directory, None, "sales is not downloaded yet, or does not exist")
    member.cli("db", "create", "sales")
    for number in range(20):
        member.json("PUT", f"/v1/databases/sales/keys/{number}", data=os.urandom(1 << 20))
    with kvdb.start_replica(directory, database="sales") as db:
        assert len(list(db.list(keys_only=True))) == 20


def test_short_first_run_suffices_for_offline_ttls(directory: Path, member: Member) -> None:
    kvdb.start_replica(directory, member.invite()).close()
    member.node.kill()
    with kvdb.start_replica(directory) as db:
        db.put("/session", "offline", ttl=3600)
        assert value(db, "/session") == b"offline"


def test_bad_invitations_are_reported_without_their_secret(directory: Path, member: Member) -> None:
    used = member.invite()
    kvdb.start_replica(directory.with_name("first"), used).close()
    for invitation, cause in [
        (None, "needs an invitation"),
        (" \n", "needs an invitation"),
        ("nonsense", "not an invitation"),
        (used[:-9], "truncated or mistyped"),
        (used, "cannot join: .*used"),
        (member.cli("invite"), "the invitation is for a member"),
        (quoted(member.cli("invite")), "the invitation is for a member"),
    ]:
        with pytest.raises(kvdb.Error, match=cause) as failure:
            kvdb.start_replica(directory, invitation)
        assert used[6:30] not in str(failure.value)
    assert len(member.json("GET", "/v1/fleet/members")["members"]) == 1
    kvdb.start_replica(directory, quoted(member.invite())).close()


def quoted(invitation: str) -> str:
    return f'> Use "K{invitation[1:40]}\n> {invitation[40:].strip()}". Thanks'


def test_two_programs_with_default_peers_run_side_by_side_and_print_nothing(directory: Path) -> None:
    script = """
import sys, kvdb
with kvdb.start_peer(sys.argv[1] + "/a") as a, kvdb.start_peer(sys.argv[1] + "/b") as b:
    b.subscribe(a.share(), merge=True)
    a.put("/k", "v", durability="require(2)")
"""
    isolated = ["unshare", "--net", "sh", "-c", f'{program("ip")} link set lo up && exec "$@"', "sh"]
    command = [*isolated, sys.executable, "-c", script, str(directory)]
    done = subprocess.run(command, capture_output=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
    assert (directory / "b/p2p.port").read_text() == "7171\n"


def test_join_without_a_member_times_out_and_can_be_repeated(directory: Path, member: Member) -> None:
    invitation = member.invite()
    member.node.kill()
    with pytest.raises(kvdb.Error, match="has not started after the timeout of 1 s"):
        kvdb.start_replica(directory, invitation, timeout=1)
    assert node_pids(directory) == []
    member.start()
    kvdb.start_replica(directory, invitation).close()


def test_directory_of_another_role_is_refused(directory: Path, member: Member) -> None:
    invitation = member.invite()
    kvdb.start_replica(directory, invitation).close()
    member.node.kill()
    with pytest.raises(kvdb.Error, match="belongs to an edge replica"):
        kvdb.start(directory)
    with pytest.raises(kvdb.Error, match="belongs to a member"):
        kvdb.start(member.node.directory)
    with pytest.raises(kvdb.Error, match="belongs to a member"):
        kvdb.start_replica(member.node.directory, invitation)


def test_replica_refuses_a_database_outside_its_grant(directory: Path, member: Member) -> None:
    kvdb.start(directory, database="private").close()
    with pytest.raises(kvdb.Error, match="database private is not in its grant"):
        kvdb.start_replica(directory, member.invite(), database="private")
    assert node_pids(directory) == []


@pytest.mark.parametrize("joiner", ["python", "cli"])
def test_new_invitation_waits_for_the_added_database(directory: Path, member: Member, joiner: str) -> None:
    join(joiner, directory, member.invite())
    member.cli("db", "create", "sales")
    for number in range(20):
        member.json("PUT", f"/v1/databases/sales/keys/{number}", data=os.urandom(1 << 20))
    invitation = member.cli("invite", "--replica=default,sales")
    with kvdb.start_replica(directory, invitation, database="sales") as db:
        assert len(list(db.list(keys_only=True))) == 20


def assert_reserved(url: str) -> None:
    for options in [], [socket.SO_REUSEADDR], [socket.SO_REUSEPORT], [socket.SO_REUSEADDR, socket.SO_REUSEPORT]:
        for host in "127.0.0.1", "0.0.0.0":
            assert not can_listen(host, url, *options), (host, options)


def can_listen(host: str, url: str, *options: int) -> bool:
    with socket.socket() as rival:
        for option in options:
            rival.setsockopt(socket.SOL_SOCKET, option, 1)
        try:
            rival.bind((host, int(url.rpartition(":")[2])))
            rival.listen()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        return True


def test_port_of_a_dead_node_is_reserved_until_close(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with kvdb.start(directory) as db:
        os.kill(node_pids(directory)[0], signal.SIGKILL)
        wait_until(lambda: "was killed" in caplog.text)
        assert_reserved(db.url)
        with pytest.raises(kvdb.Error, match="the client is closed"):
            db.put("/secret", "value")
    assert can_listen("127.0.0.1", db.url)


def test_forked_child_keeps_the_port_of_a_killed_program_reserved(directory: Path) -> None:
    code = """
if os.fork() == 0:
    del db
    __import__("gc").collect()
    __import__("signal").pause()
"""
    with python(directory, code) as process:
        (pid,) = node_pids(directory)
        (address,) = sockets(pid, "--listening")
        process.kill()
        process.wait()
        # The next start succeeds only once the old node has closed its files.
        kvdb.start(directory).close()
        assert_reserved(address)
        os.killpg(process.pid, signal.SIGKILL)
        wait_until(lambda: can_listen("127.0.0.1", address, socket.SO_REUSEADDR))


def test_start_neither_shares_new_parents_nor_changes_foreign_files(directory: Path) -> None:
    umask = os.umask(0)
    try:
        kvdb.start(directory / "nested").close()
        (directory / "store").mkdir(0o755)
    finally:
        os.umask(umask)
    (directory / "store/views.py").touch()
    with pytest.raises(kvdb.Error):
        kvdb.start(directory)
    assert [path.stat().st_mode & 0o777 for path in (directory, directory / "store")] == [0o700, 0o755]


@pytest.mark.parametrize(("mode", "warns"), [(0o777, True), (0o1777, False), (0o755, False)])
def test_parent_that_others_can_write_is_logged(
    directory: Path, caplog: pytest.LogCaptureFixture, mode: int, warns: bool
) -> None:
    (directory / "own").mkdir(parents=True)
    directory.chmod(mode)
    link = directory.with_name("link")
    link.symlink_to(directory / "own")
    kvdb.start(link / "data").close()
    assert caplog.text.count(f"other users can write to {directory},") == warns


def test_existing_files_of_a_replica_become_private(directory: Path, member: Member) -> None:
    kvdb.start_replica(directory, member.invite()).close()
    member.node.kill()
    (directory / "peers.txt").touch()
    run("chmod", "-R", "go+rX", directory)
    with kvdb.start_replica(directory):
        assert readable_by_other_user(directory) == [str(directory), str(directory / "peers.txt")]


def test_log_handler_that_raises_does_not_stop_the_start(directory: Path) -> None:
    code = """
import logging
db.close()
# The base class raises NotImplementedError.
logging.basicConfig(level="INFO", handlers=[logging.Handler()])
kvdb.start(sys.argv[1], timeout=10).put("/key", "value")
"""
    with python(directory, code):
        assert len(node_pids(directory)) == 1


@pytest.mark.parametrize("setup", ["pthread_sigmask(SIG_BLOCK, [SIGTERM])", "signal(SIGTERM, SIG_IGN)"])
def test_close_stops_the_node_cleanly_despite_a_blocked_or_ignored_sigterm(directory: Path, setup: str) -> None:
    code = f"""
from signal import *
db.close()
{setup}
db = kvdb.start(sys.argv[1])
db.close()
assert db._process.status == 0
"""
    with python(directory, code):
        assert node_pids(directory) == []


def test_close_stops_the_node_cleanly_after_setuid(directory: Path) -> None:
    with python(directory, f"os.setuid({OTHER_USER})\ndb.close()\nassert db._process.status == 0"):
        assert node_pids(directory) == []


def test_default_socket_timeout_does_not_end_the_node(directory: Path) -> None:
    code = "db.close()\n__import__('socket').setdefaulttimeout(5)\nkvdb.start(sys.argv[1]).put('/key', 'value')"
    with python(directory, code):
        assert len(node_pids(directory)) == 1


def test_ignored_sigchld_does_not_make_a_failure_look_like_success(directory: Path) -> None:
    handler = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        with kvdb.start(directory), pytest.raises(kvdb.Error, match="it exited: .* in use by another"):
            kvdb.start(directory)
    finally:
        signal.signal(signal.SIGCHLD, handler)


def join(joiner: str, directory: Path, invitation: str) -> None:
    if joiner == "python":
        kvdb.start_replica(directory, invitation).close()
        return
    port = free_port()
    flags = [f"--data-dir={directory}", f"--http-listen=127.0.0.1:{port}", "--p2p-listen="]
    with server(port, BINARY, "up", *flags, KVDB_FLEET_JOIN=invitation):
        wait_until(lambda: Api(f"http://127.0.0.1:{port}").request("GET", "/readyz").ok)


def test_replica_that_the_cli_joined_starts_offline(directory: Path, member: Member) -> None:
    invitation = member.invite()
    join("cli", directory, invitation)
    member.node.kill()
    with kvdb.start_replica(directory, invitation) as db:
        assert value(db, "/price") == b"7"


def test_synced_replica_starts_offline_during_a_later_download(directory: Path, member: Member) -> None:
    kvdb.start_replica(directory, member.invite()).close()
    member.cli("db", "create", "sales")
    for number in range(20):
        member.json("PUT", f"/v1/databases/sales/keys/{number}", data=os.urandom(1 << 20))
    invitation, port = member.cli("invite", "--replica=default,sales"), free_port()
    flags = [f"--data-dir={directory}", f"--http-listen=127.0.0.1:{port}", "--p2p-listen="]
    with server(port, BINARY, "up", *flags, KVDB_FLEET_JOIN=invitation):
        # The node responds once it has the new grant.
        Api(f"http://127.0.0.1:{port}").json("GET", "/v1/replica")
        member.node.kill()
    for given in invitation, None:
        with kvdb.start_replica(directory, given) as db:
            assert value(db, "/price") == b"7"
    with suppress(kvdb.Error), kvdb.start_replica(directory, database="sales", timeout=2) as db:
        assert len(list(db.list(keys_only=True))) == 20


@pytest.mark.parametrize("joiner", ["python", "cli"])
def test_synced_replica_starts_offline_with_a_new_invitation_and_redeems_it_later(
    directory: Path, member: Member, caplog: pytest.LogCaptureFixture, joiner: str
) -> None:
    join(joiner, directory, member.invite())
    member.cli("db", "create", "sales")
    invitation = member.cli("invite", "--replica=default,sales")
    member.node.kill()
    with kvdb.start_replica(directory, invitation, timeout=10) as db:
        assert value(db, "/price") == b"7"
    assert "the invitation was not redeemed" in caplog.text
    assert invitation[6:30] not in caplog.text
    assert_times_out(directory, invitation, "cannot join yet")
    assert node_pids(directory) == []
    member.start()
    kvdb.start_replica(directory, invitation, database="sales").close()


def test_synced_replica_reports_a_bad_invitation(directory: Path, member: Member) -> None:
    used = member.invite()
    kvdb.start_replica(directory.with_name("first"), used).close()
    kvdb.start_replica(directory, member.invite()).close()
    for invitation, cause in (used, "cannot join: .*used"), (used[:-9], "truncated or mistyped"):
        with pytest.raises(kvdb.Error, match=cause):
            kvdb.start_replica(directory, invitation)


def test_replica_waits_for_a_member_by_default_or_per_write(member: Member, directory: Path) -> None:
    with kvdb.start_replica(directory, member.invite(), durability="require(2)") as db:
        assert db.put("/receipts/1", "paid", deadline=50).durability == "require(2)"
        assert member.get("/receipts/1").content == b"paid"
        member.node.kill()
        assert not db.put("/receipts/2", "paid", durability="prefer(2)", deadline=2).confirmed
        with kvdb.Client(db.url, token=db.token, retry_for=0) as hasty, pytest.raises(kvdb.MaybeWritten) as raised:
            hasty.put("/receipts/3", "paid", deadline=2)
        assert (raised.value.code, raised.value.outcome) == ("unconfirmed", "written")
