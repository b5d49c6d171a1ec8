"""Lints and runs the Python and Go programs in the manual."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

import manual
from cluster import ADMIN_TOKEN, BINARY, Cluster, program, run
from conformance.packages import Packages


def snippets(language: str) -> list[str]:
    return manual.code("clients/python-go.md", language)


def snippet(language: str) -> str:
    return snippets(language)[0]


@pytest.mark.parametrize("language", ["python", "go"])
def test_snippet_prints_the_documented_output(
    cluster: Cluster, packages: Packages, tmp_path: Path, language: str
) -> None:
    if language == "go":
        command = [packages.build_go("snippet", snippet("go"))]
        assert run(program("gofmt"), "-d", command[0].with_name("main.go")) == ""
        packages.go("vet", cwd=command[0].parent)
    else:
        source = tmp_path / "main.py"
        source.write_text(snippet("python"))
        manual.lint(source, packages.python)
        command = [packages.python, source]
    for node in [cluster.standalone(), *cluster.fleet(1, ADMIN_TOKEN)]:
        assert run(*command, cwd=tmp_path, KVDB_SERVER=node.url, KVDB_TOKEN=node.token or "") == snippet("text")
        assert node.get("/locks/rack-7").status_code == 404


@pytest.mark.parametrize("language", ["python", "go"])
def test_edit_snippet_keeps_an_unseen_value(
    cluster: Cluster, packages: Packages, tmp_path: Path, language: str
) -> None:
    (code,) = (code for code in snippets(language) if ", edited" in code)
    if language == "go":
        command = [packages.build_go("edit", code)]
        assert run(program("gofmt"), "-d", command[0].with_name("main.go")) == ""
    else:
        source = tmp_path / "main.py"
        source.write_text(code)
        manual.lint(source, packages.python)
        command = [packages.python, source]
    node = cluster.standalone()
    conflict = tmp_path / "conflict.json"
    conflict.write_text('{"key": "/note", "siblings": [{"value": "first"}, {"value": "offline work"}]}')
    node.cli("import", str(conflict))
    run(*command, cwd=tmp_path, KVDB_SERVER=node.url)
    siblings = json.loads(node.cli("siblings", "/note", "--json"))["siblings"]
    assert [sibling["value"] for sibling in siblings] == ["first, edited", "offline work"]


def test_snippets_that_start_a_node_run_with_the_binary_on_path(
    cluster: Cluster, packages: Packages, tmp_path: Path
) -> None:
    _, undo, _, private, replica, peers, test = snippets("python")
    member = cluster.add()
    member.start(command="up")
    member.cli("db", "create", "sales")
    (tmp_path / "kvdb").symlink_to(BINARY)
    variables = {"PATH": str(tmp_path), "INVITATION": member.cli("invite", "--replica=sales")}
    programs = {"undo.py": undo, "private.py": private, "replica.py": replica, "peers.py": peers, "test_it.py": test}
    for name, code in programs.items():
        (tmp_path / name).write_text(code)
        run(sys.executable, "-m", "mypy", "--strict", f"--python-executable={packages.python}", name, cwd=tmp_path)
        run(packages.python, name, cwd=tmp_path, **variables)
    assert member.cli("get", "/receipts/1", "--db=sales") == "paid"
    # The installed package's entry point provides the fixture.
    site = run(packages.python, "-c", "import site; print(site.getsitepackages()[0])").strip()
    run(sys.executable, "-m", "pytest", "test_it.py", cwd=tmp_path, PYTHONPATH=site, **variables)


def free_ports(length: int) -> int:
    """The first of some consecutive ports, below those that the kernel hands out."""
    for first in count(12_000, length):
        with ExitStack() as sockets, suppress(OSError):
            for port in range(first, first + length):
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first
    raise AssertionError


def test_shop_guide_prints_the_documented_output(packages: Packages, tmp_path: Path) -> None:
    """Runs the `sh` blocks in one shell. A `text` block is the expected output of the block before it."""
    blocks = list(enumerate(manual.blocks("guide/shops.md", until="## Collect and archive readings")))
    (till,) = (code for _, (language, code) in blocks if language == "python")
    (tmp_path / "till.py").write_text(till)
    manual.lint(tmp_path / "till.py", packages.python)
    script = "".join(f"exec >{index}.out\n{code}" for index, (language, code) in blocks if language == "sh")
    script = script.replace("PORT=7400", f"PORT={free_ports(20)}")
    path = os.pathsep.join([str(BINARY.parent), str(packages.python.parent), os.environ["PATH"]])
    command = [program("bash"), "-euxo", "pipefail", "-c", script]
    with (
        (tmp_path / "shell.log").open("w") as log,
        subprocess.Popen(command, cwd=tmp_path, env={"PATH": path}, stderr=log, start_new_session=True) as shell,
    ):
        with suppress(subprocess.TimeoutExpired):
            shell.wait(300)
        # A failed script leaves nodes running.
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, (tmp_path / "shell.log").read_text()[-3000:]
    for index, (language, expected) in blocks:
        if language == "text":
            assert (tmp_path / f"{index - 1}.out").read_text().rstrip() == expected.rstrip()
