"""Windows nodes open the data that earlier releases wrote on Linux; scripts/golden.sh describes it."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from cluster import BINARY, ROOT, Cluster, Node, run, wait_until
from windows.wine import LINUX, stop

GOLDEN = ROOT / "tests/golden"
# The members have recorded each other's addresses.
FIRST_FLEET_PORT = 7306


def fixtures(*patterns: str) -> list[str]:
    found = [sorted(GOLDEN.glob(pattern)) for pattern in patterns]
    assert all(found)
    return [str(path.relative_to(GOLDEN)) for paths in found for path in paths]


def node_of(cluster: Cluster, fixture: Path) -> Node:
    node = cluster.add()
    node.flags += ["--databases", ""]
    shutil.copytree(fixture, node.directory)
    # Git does not preserve the mode of private keys.
    run("chmod", "-R", "go=", node.directory)
    return node


def export(node: Node, database: str) -> str:
    """Has every key, value, sibling, dot, stamp and expiry."""
    wait_until(lambda: node.request("GET", f"/v1/databases/{database}/keys/absent").status_code == 404)
    return node.cli("export", "--siblings", "--db", database)


def unmarked(text: str) -> str:
    """An export as release 0.8.0 and earlier wrote it."""
    return text.replace('"kvdb_export":true,', "", 1)


def assert_exports(node: Node, expected: Sequence[Path]) -> None:
    assert expected
    for file in expected:
        assert unmarked(export(node, file.stem)) == unmarked(file.read_text()), file


def start_alone(node: Node) -> None:
    """Opens a member's directory as a standalone node, since a fleet would adapt its clock offset to this machine."""
    (node.directory / "fleet.roster").unlink(missing_ok=True)
    node.flags += ["--p2p-enabled", "false"]
    node.start()


def stop_and_verify(node: Node) -> None:
    stop(node)
    run(BINARY, "verify", "--data-dir", node.directory)


@pytest.mark.parametrize("fixture", fixtures("*/standalone", "*/corrected"))
def test_node_and_its_backup_have_the_recorded_exports(cluster: Cluster, fixture: str) -> None:
    source = GOLDEN / fixture
    expected = list(source.glob("expected/*"))
    node = node_of(cluster, source / "data")
    start_alone(node)
    assert_exports(node, [*expected, *source.glob("after-backup/*")])
    node.json("PUT", "/v1/databases/demo/keys/written", data=b"windows")
    stop_and_verify(node)
    node.start([LINUX])
    wait_until(lambda: node.request("GET", "/v1/databases/demo/keys/written").content == b"windows")
    node.kill()

    restored = cluster.add()
    backup = shutil.copytree(source / "backup", cluster.directory / "backup")
    run(BINARY, "restore", backup, restored.directory, "--keep-identity")
    start_alone(restored)
    assert_exports(restored, expected)


@pytest.mark.parametrize("fixture", fixtures("*/fleet"))
def test_fleet_with_a_linux_member_has_the_recorded_exports(cluster: Cluster, fixture: str) -> None:
    source = GOLDEN / fixture
    nodes = [node_of(cluster, source / f"node-{number}/data") for number in (1, 2, 3)]
    addresses = [f"/ip4/127.0.0.1/tcp/{FIRST_FLEET_PORT + index}" for index in range(3)]
    for node, address, binary in zip(nodes, addresses, [BINARY, LINUX, BINARY], strict=True):
        node.flags[node.flags.index(node.address)] = address
        if not (source / "tokens").exists():
            members = ",".join((source / "members").read_text().split())
            node.flags += ["--fleet-members", members, "--p2p-bootstrap", ",".join(addresses)]
        node.start([binary])
        if (source / "tokens").exists():
            node.token = (source / "tokens/root").read_text().strip()
    for node in nodes[0], nodes[2]:
        assert_exports(node, list(source.glob("expected/*")))

    unsynced = {"replica": "demo/keys/offline", "till": "events/keys/till/a/offline"}
    for name, path in unsynced.items():
        if (source / name).exists():
            replica = node_of(cluster, source / name / "data")
            replica.start()
            wait_until(lambda: nodes[1].request("GET", f"/v1/databases/{path}").content == b"unsynced")  # noqa: B023
            stop_and_verify(replica)
    for node in nodes[0], nodes[2]:
        stop_and_verify(node)


@pytest.mark.parametrize("fixture", fixtures("*/group/*/expected", "*/air-gap/expected"))
def test_peer_has_the_recorded_exports(cluster: Cluster, fixture: str) -> None:
    expected = GOLDEN / fixture
    peer = node_of(cluster, expected.parent / ("near/data" if expected.parent.name == "air-gap" else "data"))
    peer.flags += ["--p2p-mdns", "false"]
    peer.start(command="peer")
    assert_exports(peer, list(expected.iterdir()))
    stop_and_verify(peer)


@pytest.mark.parametrize("fixture", fixtures("v*/*", "*/rebasing/office/data", "*/air-gap/far/data"))
def test_data_without_a_recorded_export_reads_as_on_linux(cluster: Cluster, fixture: str) -> None:
    exports = []
    for binary in BINARY, LINUX:
        node = node_of(cluster, GOLDEN / fixture)
        node.start([binary])
        wait_until(node.is_ready)
        names = [database["name"] for database in node.json("GET", "/v1/databases")["databases"]]
        exports.append({name: export(node, name) for name in names})
        stop_and_verify(node)
    assert exports[0] == exports[1]


@pytest.mark.parametrize("fixture", fixtures("*/rebasing/till/data"))
def test_replica_completes_an_interrupted_rebase(cluster: Cluster, fixture: str) -> None:
    till = node_of(cluster, GOLDEN / fixture)
    till.start()
    assert till.cli("ls").split() == ["/price", "/till/a/kept", "/till/a/synced"]
    assert "/till/b/excluded" in till.cli("replicas", "excluded")
    stop_and_verify(till)
