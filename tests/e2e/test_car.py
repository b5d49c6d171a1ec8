"""CAR files against an independent implementation of DAG-CBOR and CIDs, and through Python's own nodes."""

import hashlib
import io
import os
from pathlib import Path
from typing import Any

import dag_cbor
import kvdb
import pytest
from multiformats import CID, varint

from cluster import BINARY, Cluster

PARENTS, OPS = 6, 7


@pytest.fixture(autouse=True)
def _binary_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "kvdb").symlink_to(BINARY)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def cid_of(block: bytes) -> CID:
    return CID("base32", 1, "dag-cbor", ("sha2-256", hashlib.sha256(block).digest()))


def read_car(data: bytes) -> tuple[list[CID], dict[CID, Any]]:
    """The roots and the decoded blocks, each of which must match its CID and be canonical."""
    file, blocks = io.BytesIO(data), dict[CID, Any]()
    header: Any = dag_cbor.decode(file.read(varint.decode(file)))
    assert (sorted(header), header["version"]) == (["roots", "version"], 1)
    while file.tell() < len(data):
        section = file.read(varint.decode(file))
        cid, block = CID.decode(section[:36]), section[36:]
        if cid.codec.name == "raw":
            assert cid.raw_digest == hashlib.sha256(block).digest()
            blocks[cid] = block
            continue
        blocks[cid] = dag_cbor.decode(block)
        assert (cid, dag_cbor.encode(blocks[cid])) == (cid_of(block), block)
    return header["roots"], blocks


def write_car(blocks: list[Any]) -> bytes:
    encoded = [dag_cbor.encode(block) for block in blocks]
    sections = [dag_cbor.encode({"version": 1, "roots": [cid_of(encoded[-1])]})]
    sections += [bytes(cid_of(block)) + block for block in encoded]
    return b"".join(varint.encode(len(section)) + section for section in sections)


def test_another_implementation_reads_and_writes_the_files(cluster: Cluster) -> None:
    a, b = cluster.pair()
    a.put("/small", b"1", ttl_ms=3_600_000)
    a.put("/large", b"\xff" * 100_000)
    a.json("PATCH", "keys/small", params={"no_ttl": "true"})
    a.json("DELETE", "keys/large")
    data = a.request("POST", "export-car").content
    roots, blocks = read_car(data)
    assert [root.encode("base32") for root in roots] == [head["cid"] for head in a.json("GET", "heads")["heads"]]

    walked, links = [], list(roots)
    while links:
        walked.append(links.pop())
        block: Any = dag_cbor.decode(a.request("GET", f"blocks/{walked[-1].encode('base32')}").content)
        assert block == blocks[walked[-1]]
        links += [link for _, _, link in block[PARENTS]]
    assert walked[::-1] == list(blocks)
    ordered = list(blocks.values())
    assert [block[OPS][0][1] for block in ordered] == [b"1", b"\xff" * 100_000, None, None]
    assert write_car(ordered) == data

    forged: Any = dag_cbor.decode(dag_cbor.encode(ordered[1]))
    forged[OPS][0][1] = b"forged"
    for file, cause in [([ordered[0], forged], "signature"), (ordered[::-1], "does not connect")]:
        refusal = b.request("POST", "import-car", data=write_car(file)).json()
        assert (cause in refusal["detail"], refusal["outcome"]) == (True, "not_written"), refusal
    assert b.json("GET", "version") == {"version": ""}
    assert b.json("POST", "import-car", data=data) == {"blocks": 4, "merged": 4}


def test_fleet_links_large_values_as_raw_blocks(cluster: Cluster) -> None:
    [member], other, value = cluster.fleet(1), cluster.add(), b"\xff" * 100_000
    other.flags += ["--p2p-enabled", "false"]
    other.start()
    member.put("/large", value)
    data = member.request("POST", "export-car").content
    [root], blocks = read_car(data)
    assert blocks[blocks[root][OPS][0][1]] == value
    assert cid_of(member.request("GET", f"blocks/{root.encode('base32')}").content) == root
    assert other.json("POST", "import-car", data=data)["merged"] == 1
    assert other.get("/large").content == value


def test_private_nodes_sync_through_files(tmp_path: Path) -> None:
    file = tmp_path / "changes.car"
    with kvdb.start(tmp_path / "a") as a, kvdb.start(tmp_path / "b") as b:
        a.put("/first", "1")
        a.export_car(file)
        assert [b.import_car(file), b.import_car(file)] == [1, 0]
        a.put("/second", b"2" * 1_000_000)
        a.export_car(file, b.version())
        [root], blocks = read_car(whole := file.read_bytes())
        assert (len(blocks), b.block(root.encode("base32"))) == (1, None)

        with pytest.raises(kvdb.Error, match="invalid version"):
            a.export_car(file, "7")
        assert [path.read_bytes() for path in tmp_path.glob("*changes*")] == [whole]
        file.write_bytes(whole[:-1])
        with pytest.raises(kvdb.Error, match="truncated") as raised:
            b.import_car(file)
        assert raised.value.outcome == "not_written"
        file.write_bytes(whole)
        assert (b.import_car(file), b.version()) == (1, a.version())
        assert b.block(root.encode("base32")) == dag_cbor.encode(blocks[root])
    with pytest.raises(kvdb.Error, match="closed"):
        a.version()


def test_replica_refuses_a_large_file(cluster: Cluster, tmp_path: Path) -> None:
    member, file = cluster.add(), tmp_path / "large.car"
    member.start(command="up")
    file.write_bytes(bytes(32 << 20))
    replica = kvdb.start_replica(tmp_path / "replica", member.cli("invite", "--replica=default"))
    with replica, pytest.raises(kvdb.Error, match="only a standalone node"):
        replica.import_car(file)
