"""Runs the Python notebook of the manual as its users would, through its prompt."""

import os
import select
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import manual
from cluster import BINARY, TIMEOUT, Cluster, program, wait_until
from conformance.packages import Packages

PAGE = "guide/build-an-application.md"
PROMPT = b"> "
PHOTO = b"\x89PNG" * 500_000


class Notebook:
    """One run of the program."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        assert self.read_to_prompt() == ""

    def read_to_prompt(self) -> str:
        assert self.process.stdout
        output = b""
        while output.rpartition(b"\n")[2] != PROMPT:
            assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"no prompt after {output!r}"
            piece = os.read(self.process.stdout.fileno(), 4096)
            assert piece, f"the program exited after {output!r}"
            output += piece
        return output.removesuffix(PROMPT).decode()

    def enter(self, command: str) -> str:
        assert self.process.stdin
        self.process.stdin.write(f"{command}\n".encode())
        return self.read_to_prompt()

    def quit(self) -> None:
        self.process.communicate(timeout=TIMEOUT)
        assert self.process.returncode == 0


type Start = Callable[[str | Path], Notebook]


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (code,) = manual.code(PAGE, "python")
    source = tmp_path / "notebook.py"
    source.write_text(code)
    return source


@pytest.fixture
def start(packages: Packages, source: Path, tmp_path: Path) -> Iterator[Start]:
    """Starts the program on a data directory. It uses the default addresses and mDNS, so all runs share a private network."""

    def spawn(*command: str | Path) -> subprocess.Popen[bytes]:
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, 0, stdin=pipe, stdout=pipe, cwd=tmp_path, env={"PATH": str(tmp_path)})
        processes.enter_context(process)
        processes.callback(process.kill)
        return process

    (tmp_path / "kvdb").symlink_to(BINARY)
    (tmp_path / "photo.png").write_bytes(PHOTO)
    with ExitStack() as processes:
        script = f"{program('ip')} link set lo up && echo ready && read -r _"
        network = spawn(program("unshare"), "--net", program("sh"), "-c", script)
        assert network.stdout
        assert network.stdout.readline() == b"ready\n"
        inside = [program("nsenter"), f"--target={network.pid}", "--net"]
        yield lambda directory: Notebook(spawn(*inside, packages.python, source, directory))


def test_notebook_is_under_60_lines_and_passes_the_linters(packages: Packages, source: Path) -> None:
    assert len(source.read_text().splitlines()) < 60
    manual.lint(source, packages.python)


def test_notebook_prints_the_documented_session_and_uses_the_documented_keys(
    cluster: Cluster, start: Start, tmp_path: Path
) -> None:
    node = cluster.add()
    notebook = start(node.directory)
    (session,) = manual.code(PAGE, "text")
    commands = [line.removeprefix("> ") for line in session.splitlines() if line.startswith("> ")]
    assert "".join(f"> {command}\n{notebook.enter(command)}" for command in commands) == session
    assert (tmp_path / "copy.png").read_bytes() == PHOTO
    for mistake in "attach shopping absent.png", "fetch shopping absent.png copy.png", "save a 'b", "join nonsense":
        assert notebook.enter(mistake).startswith("error: ")
    notebook.quit()

    node.start()
    database = f"--db={node.get('/notebook').text}"
    assert node.cli("get", "/notes/shopping", database) == "milk and bread"
    assert "/files/shopping/photo.png" in node.cli("file", "ls", "/", database)


def test_two_users_keep_concurrent_edits_undo_and_share_attachments(start: Start, tmp_path: Path) -> None:
    def wait_for_desktop(marker: str) -> None:
        """A database replicates in order, so a later note shows that an edit has arrived, without opening that edit."""
        desktop.enter(f"save {marker} text")
        wait_until(lambda: marker in laptop.enter("list").splitlines())

    laptop = start("laptop")
    desktop = start("desktop")
    # With one name for both notebooks, the desktop could not join after this.
    desktop.enter("save diary private")
    desktop.enter("share")
    laptop.enter("save shopping milk")
    laptop.enter("attach shopping photo.png")
    ticket, reach, *_ = laptop.enter("share").splitlines()
    assert reach.startswith("the ticket works")
    assert desktop.enter(f"join {ticket}") == ""
    assert desktop.enter("list") == "shopping\n"
    assert "only the owner" in desktop.enter("share")
    assert desktop.enter("fetch shopping photo.png copy.png") == ""
    assert (tmp_path / "copy.png").read_bytes() == PHOTO

    attachment = "attachment: photo.png\n"
    assert desktop.enter("open shopping") == f"milk\n{attachment}"
    desktop.enter("save shopping eggs")
    wait_for_desktop("first")
    assert laptop.enter("save shopping tea") == f"tea\n--- conflicting edit ---\neggs\n{attachment}"
    merged = f"tea and eggs\n{attachment}"
    assert laptop.enter("save shopping 'tea and eggs'") == merged

    wait_until(lambda: desktop.enter("open shopping") == merged)
    desktop.enter("save shopping mistake")
    wait_for_desktop("second")
    assert laptop.enter("delete shopping") == f"mistake\n{attachment}"
    assert laptop.enter("undo shopping") == merged
    assert laptop.enter("delete shopping") == f"(empty)\n{attachment}"
    wait_until(lambda: "shopping" not in desktop.enter("list"))

    laptop.quit()
    desktop.quit()
    assert start("desktop").enter("undo shopping") == merged
