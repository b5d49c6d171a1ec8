"""The Python client, as installed from the wheel."""

import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import kvdb
import pytest

from cluster import ADMIN_TOKEN, TIMEOUT, Cluster, Node, is_listening, run, wait_until
from windows.wine import AWKWARD_NAME, LINUX, PYTHON, VENV, Console, console, windows_path


def program_text(code: str) -> str:
    return "import os, sys, time, kvdb\n" + textwrap.dedent(code)


@contextmanager
def python(code: str, *arguments: str) -> Iterator[Console]:
    with console("wine", VENV / "Scripts/python.exe", "-I", "-u", "-c", program_text(code), *arguments) as program:
        yield program


def run_python(code: str, *arguments: str) -> str:
    with python(code, *arguments) as program:
        output = program.finish()
        assert program.process.returncode == 0, output
        return output


def test_start_peer_shares_with_a_linux_peer(cluster: Cluster, tmp_path: Path) -> None:
    linux = cluster.add()
    linux.start([LINUX], "peer")
    linux.put("/linux", b"1")
    code = """
        with kvdb.start_peer(sys.argv[1], listen="127.0.0.1:0") as db:
            db.subscribe(sys.argv[2], merge=True, timeout=60)
            assert db.get("/linux").value == b"1"
            db.put("/windows", "2", durability="require(2)")
        assert db._process.status == 0
    """
    assert run_python(code, windows_path(tmp_path / AWKWARD_NAME), linux.cli("share", "default").strip()) == ""
    assert linux.get("/windows").content == b"2"
    assert (tmp_path / AWKWARD_NAME / "store/kvdb.format").exists()


def test_start_replica_syncs_with_a_linux_member(cluster: Cluster, tmp_path: Path) -> None:
    member = cluster.add()
    member.start([LINUX], "up")
    wait_until(member.is_ready)
    member.put("/price", b"7")
    code = """
        with kvdb.start_replica(sys.argv[1], sys.argv[2]) as db:
            assert db.get("/price").value == b"7"
            db.put("/sale", "paid")
            db.wait_sent(60)
    """
    run_python(code, windows_path(tmp_path / "till"), member.cli("invite", "--replica", "default").strip())
    assert member.get("/sale").content == b"paid"


def test_node_ends_when_python_is_killed_and_keeps_its_writes(tmp_path: Path) -> None:
    code = """
        import subprocess
        db = kvdb.start_peer(sys.argv[1], listen="127.0.0.1:0")
        db.put("/key", "kept")
        # Another child must not keep the node alive.
        null = subprocess.DEVNULL
        other = [sys._base_executable, "-c", "import time; time.sleep(600)"]
        # Without a console, it outlives the program's.
        flags = subprocess.DETACHED_PROCESS | subprocess.CREATE_NEW_PROCESS_GROUP
        other = subprocess.Popen(other, stdin=null, stdout=null, stderr=null, close_fds=False, creationflags=flags)
        print(os.getpid(), other.pid, db.url)
        time.sleep(600)
    """
    directory = windows_path(tmp_path / "data")
    # The environment's python.exe would end all of the program's children with it.
    with console(*PYTHON, "-u", "-c", program_text(code), directory) as program:
        pid, other, url = program.read_line().split()
        port = urlsplit(url).port
        assert port
        assert is_listening(port)
        run("wine", "taskkill", "/f", "/pid", pid)
        wait_until(lambda: not is_listening(port))
        run("wine", "taskkill", "/f", "/pid", other)
    run_python("assert kvdb.start(sys.argv[1]).get('/key').value == b'kept'", directory)


def test_node_outlasts_the_ctrl_c_of_its_program(tmp_path: Path) -> None:
    code = """
        with kvdb.start(sys.argv[1]) as db, kvdb.Cluster(peers=1) as cluster:
            try:
                print("waiting")
                time.sleep(600)
            except KeyboardInterrupt:
                # Time for a child to end.
                time.sleep(1)
                db.put("/key", "last")
                cluster.client().put("/key", "last")
        assert db._process.status == 0
        print("closed")
    """
    with python(code, windows_path(tmp_path / "data")) as program:
        assert program.read_line() == "waiting"
        program.press_ctrl_c()
        assert program.finish().strip() == "closed"


@pytest.mark.parametrize("call", ["db.lock('/lock', ttl=30)", "next(db.watch('/quiet/', start='now'))"])
def test_ctrl_c_interrupts_the_blocking_client(node: Node, call: str) -> None:
    code = f"""
        import threading
        db = kvdb.Client(sys.argv[1], token=sys.argv[2])
        threading.Timer(1, print, ["waiting"]).start()
        try:
            {call}
        except KeyboardInterrupt:
            print("interrupted", db.get("/absent"))
    """
    with (
        kvdb.Client(node.url, token=ADMIN_TOKEN) as db,
        db.lock("/lock", ttl=10 * TIMEOUT),
        python(code, node.url, ADMIN_TOKEN) as program,
    ):
        assert program.read_line() == "waiting"
        program.press_ctrl_c()
        assert program.finish().strip() == "interrupted None"


def test_blocking_client_leaves_ctrl_c_to_the_event_loop_of_its_program(node: Node) -> None:
    code = """
        import asyncio
        async def main():
            kvdb.Client(sys.argv[1], token=sys.argv[2]).get("/absent")
            asyncio.get_running_loop().call_later(0.1, print, "waiting")
            await asyncio.sleep(600)
        try:
            asyncio.run(main())
        except KeyboardInterrupt:
            print("interrupted")
    """
    with python(code, node.url, ADMIN_TOKEN) as program:
        assert program.read_line() == "waiting"
        program.press_ctrl_c()
        assert program.finish().strip() == "interrupted"


def test_start_checks_who_can_use_the_directory(tmp_path: Path) -> None:
    """Wine derives a directory's access control list from its mode."""
    code = """
        import logging
        logging.basicConfig()
        try:
            kvdb.start(sys.argv[1]).close()
        except kvdb.Error as error:
            print(error)
    """
    for mode, message in (0o777, "other users can write to the directory"), (0o755, "other users can read the files"):
        tmp_path.chmod(mode)
        assert message in run_python(code, windows_path(tmp_path))
    assert "other users can read" not in run_python(code, windows_path(tmp_path / "new"))
    assert (tmp_path / "new").stat().st_mode & 0o007 == 0


def test_files_have_any_name_and_keep_their_bytes(tmp_path: Path) -> None:
    code = """
        os.chdir(sys.argv[1])
        with kvdb.start("data") as db:
            db.put_file("/file", sys.argv[2])
            db.get_file("/file", sys.argv[2] + " copy")
            db.export_car(sys.argv[2] + ".car")
        with kvdb.start("other") as db:
            assert db.import_car(sys.argv[2] + ".car")
    """
    content = b"\r\n\n\x1a" + bytes(range(256))
    (tmp_path / AWKWARD_NAME).write_bytes(content)
    run_python(code, windows_path(tmp_path), AWKWARD_NAME)
    assert (tmp_path / f"{AWKWARD_NAME} copy").read_bytes() == content
    assert (tmp_path / f"{AWKWARD_NAME}.car").stat().st_mode & 0o007 == 0
