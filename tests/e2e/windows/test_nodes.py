"""Windows nodes and the CLI, alone and with Linux nodes. Only this file uses the default ports and directory."""

import itertools
import secrets
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import kvdb
import pytest

from cluster import ADMIN_TOKEN, BINARY, ENVIRONMENT, ROOT, TIMEOUT, Cluster, Node, run, server, wait_until
from windows.wine import AWKWARD_NAME, LINUX, PYTHON, VENV, WORK, Console, console, stop, windows_path

KILLS = 5
RESTARTS = 20
WRITERS = 8
(ZIPPED,) = (WORK / "zip").rglob("kvdb.exe")


@contextmanager
def default_peer(*flags: str) -> Iterator[Console]:
    """Runs `kvdb peer` in the user's data directory, which starts empty."""
    (profile,) = (WORK / "prefix/drive_c/users").glob("*/AppData/Local")
    try:
        with console(BINARY, "peer", *flags) as peer:
            assert peer.read_line().startswith("ready ")
            assert list(profile.glob("kvdb/**/kvdb.format"))
            yield peer
    finally:
        shutil.rmtree(profile / "kvdb", ignore_errors=True)


def attempt(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    variables = ENVIRONMENT | {"KVDB_TOKEN": ADMIN_TOKEN}
    return subprocess.run(
        [BINARY, *arguments], env=variables, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )


def test_zip_and_wheel_have_the_same_binary() -> None:
    assert ZIPPED.read_bytes() == (VENV / "Scripts/kvdb.exe").read_bytes()
    assert run(BINARY, "--version").split()[:2] == ["kvdb", kvdb.__version__]


@pytest.mark.parametrize("founder", ["windows", "linux"])
def test_peer_shares_with_a_linux_peer(cluster: Cluster, tmp_path: Path, founder: str) -> None:
    def at(system: str, *arguments: str | Path) -> str:
        command: list[str | Path] = (
            [BINARY] if system == "windows" else [LINUX, "--server", linux.url, "--token", ADMIN_TOKEN]
        )
        return run(*command, *arguments, KVDB_DB="notes").strip()

    linux = cluster.add()
    linux.start([LINUX], "peer")
    with default_peer():
        ticket = at(founder, "share", "notes")
        at(founder, "put", "/early", "1")
        subscriber = "linux" if founder == "windows" else "windows"
        at(subscriber, "subscribe", ticket)
        assert at(subscriber, "get", "/early") == "1"
        for writer, reader in itertools.permutations(["windows", "linux"]):
            source = tmp_path / f"{AWKWARD_NAME} from {writer}"
            copy = tmp_path / f"{AWKWARD_NAME} at {reader}"
            source.write_bytes(secrets.token_bytes(3 << 20))
            at(writer, "put", f"/{writer}", AWKWARD_NAME, "--require", "2")
            at(writer, "file", "put", f"/files/{writer}", source, "--require", "2")
            assert at(reader, "get", f"/{writer}") == AWKWARD_NAME
            at(reader, "file", "get", f"/files/{writer}", copy)
            assert copy.read_bytes() == source.read_bytes()
        assert at("windows", "export", "--siblings") == at("linux", "export", "--siblings")


def test_peer_stops_cleanly_on_ctrl_c() -> None:
    with default_peer() as peer:
        run(BINARY, "put", "/key", "value")
        peer.press_ctrl_c()
        log = peer.finish()
        assert peer.process.returncode == 0, log
        assert [line.split()[-1] for line in log.splitlines()[-2:]] == ["stopping", "stopped"], log
        assert " ERROR " not in log


def test_cli_finds_the_private_peer_of_its_user_on_another_port(cluster: Cluster) -> None:
    other = cluster.add()
    taken: list[str | Path] = [LINUX, "run", "--data-dir", other.directory, "--p2p-enabled=false"]
    with server(7070, *taken), default_peer("--private"):
        run(BINARY, "put", "/key", "mine")
        assert run(BINARY, "get", "/key") == "mine"
        with kvdb.Client("http://127.0.0.1:7070") as db:
            assert db.get("/key") is None


def test_confirmed_writes_survive_kills_under_load(cluster: Cluster) -> None:
    def write(url: str, killed: threading.Event) -> None:
        with kvdb.Client(url, token=peer.token, retry_for=0) as db:
            while True:
                key = f"/{secrets.token_hex(8)}"
                value = secrets.token_bytes(secrets.choice([10, 1000, 100_000]))
                try:
                    db.put(key, value)
                except kvdb.Error:
                    assert killed.is_set()
                    return
                confirmed[key] = value

    confirmed: dict[str, bytes] = {}
    peer = cluster.add()
    peer.start(command="peer")
    for _ in range(KILLS):
        killed = threading.Event()
        target = len(confirmed) + 200
        with ThreadPoolExecutor(WRITERS) as threads:
            writers = [threads.submit(write, peer.url, killed) for _ in range(WRITERS)]
            try:
                wait_until(lambda: len(confirmed) >= target)  # noqa: B023
            finally:
                killed.set()
                peer.kill()
        for writer in writers:
            writer.result()
        peer.start(command="peer")
        with kvdb.Client(peer.url, token=peer.token) as db:
            stored = {entry.key: entry.value for entry in db.list()}
        assert [key for key, value in confirmed.items() if stored.get(key) != value] == []
    stop(peer)
    run(BINARY, "verify", "--data-dir", peer.directory)


def test_node_with_tables_restarts_repeatedly(cluster: Cluster) -> None:
    """RocksDB opens tables on threads that end at once, which runs the destructors of their thread-local objects."""
    peer = cluster.add()
    for number in range(RESTARTS):
        peer.start(command="peer")
        peer.put(f"/{number}", b"value")
        assert peer.get("/0").content == b"value"
        stop(peer)


def test_backup_is_verified_and_restored_in_directories_with_any_name(cluster: Cluster) -> None:
    def peer_in(name: str) -> Node:
        node = cluster.add()
        node.flags[1] = windows_path(base / name)
        return node

    base = cluster.directory / AWKWARD_NAME
    backups = windows_path(base / "backups")
    peer = peer_in("data")
    peer.start(command="peer")
    for number in range(3):
        peer.put(f"/{number}", secrets.token_bytes(200_000))
        peer.cli("backup", backups, "--keep", "2")
    exported = peer.cli("export", "--siblings")
    assert exported.count('"key"') == 3
    assert run(BINARY, "export", "--siblings", "--backup", backups) == exported
    stop(peer)
    run(BINARY, "backup", "verify", backups)
    run(BINARY, "restore", backups, windows_path(base / "restored"), "--keep-identity")
    run(BINARY, "verify", "--data-dir", windows_path(base / "restored"))
    restored = peer_in("restored")
    restored.start(command="peer")
    assert restored.cli("export", "--siblings") == exported
    # A wrong code page would have left further directories with garbled names.
    assert [path.name for path in cluster.directory.iterdir()] == [AWKWARD_NAME]
    assert sorted(path.name for path in base.iterdir()) == ["backups", "data", "restored"]

    run(LINUX, "restore", base / "backups", (linux := cluster.add()).directory)
    linux.start([LINUX], "peer")
    assert linux.cli("export", "--siblings") == exported

    for path in (base / "backups/objects").rglob("*"):
        if path.is_file():
            path.write_bytes(path.read_bytes()[:-1] + b"?!")
    assert attempt("backup", "verify", backups).returncode == 1


def test_cli_backs_up_a_node_on_the_other_system(cluster: Cluster, tmp_path: Path) -> None:
    for node_binary, cli, path in (BINARY, LINUX, windows_path(tmp_path / "a")), (LINUX, BINARY, tmp_path / "b"):
        node = cluster.add()
        node.start([node_binary], "peer")
        node.put("/key", b"value")
        run(cli, "backup", path, "--server", node.url, KVDB_TOKEN=ADMIN_TOKEN)
        assert "/key" in run(node_binary, "export", "--backup", path)


def test_purge_finishes_after_a_backup_in_a_verbatim_directory(cluster: Cluster, tmp_path: Path) -> None:
    secret = secrets.token_bytes(64)
    peer = cluster.add()
    peer.flags[1] = "\\\\?\\" + windows_path(peer.directory)
    peer.start(command="peer")
    peer.put("/secret", secret)
    peer.cli("backup", windows_path(tmp_path / "backups"))
    peer.cli("purge", "/secret", "--yes")
    assert [path for path in peer.directory.rglob("*") if path.is_file() and secret in path.read_bytes()] == []


@contextmanager
def held_open(path: Path) -> Iterator[None]:
    """Opens a file as an indexer might, so that it cannot be deleted."""
    code = "import sys; file = open(sys.argv[1]); print(flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [*PYTHON, "-c", code, windows_path(path)], env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout
        assert holder.stdout.readline()
        yield


@pytest.mark.parametrize("backs_up", [False, True])
def test_purge_finishes_once_another_program_closes_a_file(cluster: Cluster, tmp_path: Path, backs_up: bool) -> None:
    def with_secret() -> list[Path]:
        with suppress(FileNotFoundError):
            return [path for path in peer.directory.rglob("*") if path.is_file() and secret in path.read_bytes()]
        return [peer.directory]

    secret = secrets.token_bytes(64)
    peer = cluster.add()
    peer.start(command="peer")
    peer.put("/secret", secret)
    stop(peer)
    peer.start(command="peer")
    with held_open(with_secret()[0]):
        if backs_up:
            peer.cli("backup", windows_path(tmp_path))
        assert attempt("purge", "/secret", "--yes", "--wait", "5s", "--server", peer.url).returncode == 3
    wait_until(lambda: not with_secret())


@pytest.mark.parametrize("is_read_only", [False, True])
def test_killed_export_leaves_no_copy_of_its_backup(node: Node, tmp_path: Path, is_read_only: bool) -> None:
    def tables() -> list[Path]:
        return [path for path in scratch.rglob("*") if path.suffix in (".sst", ".blob")]

    scratch = tmp_path / "scratch"
    scratch.mkdir()
    # More than a pipe holds.
    for number in range(4):
        node.put(f"/{number}", secrets.token_bytes(500_000))
    node.cli("backup", windows_path(tmp_path / "backups"))
    if is_read_only:
        run("chmod", "-R", "a-w", tmp_path / "backups")
    command = ["wine", "cmd", "/c", f"set TMP={windows_path(scratch)}&& {windows_path(ZIPPED)} export --backup backups"]
    with subprocess.Popen(command, cwd=tmp_path, env=ENVIRONMENT, stdout=subprocess.PIPE) as export:
        assert export.stdout
        assert export.stdout.read(1)
        assert tables()
        if not is_read_only:
            node.cli("backup", windows_path(tmp_path / "backups"))
        run("pkill", "-KILL", "-f", r"^\S*kvdb\.exe export --backup backups")
    wait_until(lambda: not tables())


def test_names_that_windows_would_change_are_refused(node: Node, tmp_path: Path) -> None:
    (tmp_path / "dot").write_text("without")
    (tmp_path / "dot.").write_text("with")
    imported = attempt("import", windows_path(tmp_path), "--server", node.url)
    assert imported.returncode != 0
    assert 'the name "dot."' in imported.stderr
    assert node.get("/dot.").status_code == 404

    node.cli("file", "put", "/file", windows_path(tmp_path / "dot"))
    for name in "copy.", "copy:stream":
        refused = attempt("file", "get", "/file", windows_path(tmp_path / name), "--server", node.url)
        assert (refused.returncode, f'the name "{name}"' in refused.stderr) == (2, True), refused.stderr
    assert list(tmp_path.glob("copy*")) == []


def test_second_node_in_a_directory_is_refused(cluster: Cluster) -> None:
    first = cluster.add()
    first.start(command="peer")
    second = cluster.add()
    refused = attempt("peer", *first.flags[:2], *second.flags[2:])
    assert refused.returncode == 3, refused.stderr
    first.put("/key", b"still served")


@pytest.mark.parametrize("binaries", [(BINARY, LINUX), (LINUX, BINARY)], ids=["founded-on-windows", "founded-on-linux"])
def test_member_serves_in_a_fleet_with_linux_members(binaries: tuple[Path, Path]) -> None:
    assert "ok: " in run(ROOT / "scripts/test-fleet.sh", *binaries)


def test_lock_command_refuses_clearly(node: Node) -> None:
    refused = attempt("lock", "/lock", "--server", node.url, "--", "cmd", "/c", "echo ran")
    assert (refused.returncode, refused.stdout) == (2, "")
    assert "Windows" in refused.stderr
    assert node.get("/lock").status_code == 404
