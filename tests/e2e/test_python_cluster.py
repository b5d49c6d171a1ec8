"""The test cluster of the Python client, and its fixture."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import kvdb
import pytest
from kvdb import _pytest

import manual
from cluster import BINARY, ROOT, TIMEOUT, is_listening, program, run, wait_until

Start = Callable[..., kvdb.Cluster]
# The package is not installed here, so pytest does not find its plugin.
kvdb_cluster = _pytest.kvdb_cluster


@pytest.fixture(autouse=True)
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Puts the binary on PATH, and returns the directory for the clusters' data."""
    (tmp_path / "kvdb").symlink_to(BINARY)
    (tmp_path / "data").mkdir()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "clients/python/src"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "data"))
    return tmp_path / "data"


def values(db: kvdb.Client) -> set[bytes | None]:
    return {entry.value for entry in db.siblings("/key")}


def test_peers_diverge_during_a_cut_and_keep_siblings_after_the_heal(kvdb_cluster: Start) -> None:
    cluster = kvdb_cluster(peers=3, database="shop")
    a, b, c = map(cluster.client, range(3))
    cluster.cut([0], [1, 2])
    a.put("/key", "left")
    b.put("/key", "right")
    cluster.wait_converged()
    assert (values(a), values(c)) == ({b"left"}, {b"right"})
    cluster.heal()
    cluster.wait_converged()
    assert values(a) == values(b) == values(c) == {b"left", b"right"}


def test_only_a_fleets_majority_confirms_writes_and_they_survive_kills(kvdb_cluster: Start) -> None:
    cluster = kvdb_cluster(members=3)
    cluster.cut([0], [1, 2])
    cluster.client(1, retry_for=TIMEOUT).put("/key", "majority")
    with pytest.raises(kvdb.Error):
        cluster.client(0, retry_for=1).put("/other", "minority")
    cluster.heal()
    for node in range(3):
        cluster.kill(node)
    with pytest.raises(kvdb.Error):
        cluster.client(retry_for=0.1).get("/key")
    for node in range(3):
        cluster.restart(node)
    assert values(cluster.client(0, retry_for=TIMEOUT)) == {b"majority"}


def test_bad_input_is_explained(kvdb_cluster: Start, data: Path) -> None:
    with pytest.raises(ValueError, match="either peers or members"):
        kvdb_cluster(peers=1, members=1)
    cluster = kvdb_cluster(peers=2)
    calls: dict[str, Callable[[], object]] = {
        "no node 2; choose 0 to 1": lambda: cluster.kill(2),
        "no node 3; choose 0 to 1": lambda: cluster.client(3),
        "no node -1": lambda: cluster.restart(-1),
        "node 0 is running; kill it first": lambda: cluster.restart(0),
        "node 1 is on both sides": lambda: cluster.cut([0, 1], [1]),
        "at least one node": lambda: cluster.cut([], [1]),
        "0 is not in 1..=16": lambda: kvdb_cluster(peers=0),
        "colour": lambda: kvdb_cluster(peers=1, settings="colour = 1"),
    }
    for message, call in calls.items():
        with pytest.raises(kvdb.Error, match=message):
            call()
    with kvdb.Client(cluster.urls) as stranger, pytest.raises(kvdb.Error) as refusal:
        stranger.get("/key")
    assert refusal.value.code == "unauthorized"
    cluster.close()
    assert list(data.iterdir()) == []
    with pytest.raises(kvdb.Error, match="the cluster has stopped"):
        cluster.heal()


def test_cluster_listens_on_loopback_and_ends_with_its_program(data: Path) -> None:
    code = "import kvdb\nc = kvdb.Cluster(peers=2)\nprint(c._process.pid, c.urls[0], flush=True)\ninput()"
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe, text=True) as owner:
        assert owner.stdout
        pid, url = owner.stdout.readline().split()
        sockets = [line.split() for line in run(program("ss"), "-Htunpl").splitlines() if f"pid={pid}," in line]
        assert {(fields[0], fields[4].rpartition(":")[0]) for fields in sockets} == {("tcp", "127.0.0.1")}
        assert list(data.iterdir())
        owner.send_signal(signal.SIGKILL)
    wait_until(lambda: not list(data.iterdir()) and not is_listening(int(url.rpartition(":")[2])))


def test_example_in_the_manual_passes(tmp_path: Path) -> None:
    (example,) = manual.code("testing.md", "python")
    (tmp_path / "test_it.py").write_text(example)
    variables = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")} | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    run(sys.executable, "-m", "pytest", "-p", "kvdb._pytest", "test_it.py", cwd=tmp_path, **variables)
