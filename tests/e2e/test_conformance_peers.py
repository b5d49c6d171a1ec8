"""Times, batch ends, changes of maps, waiting and a ticket's reach in Python and Go. Their drivers have these further operations:

| Object | op and fields | Result |
| --- | --- | --- |
| client | times: key | The key's time in Unix ms, from each read that `count_siblings` makes |
| | wait_synced: timeout_ms | null |
| | share_with_reach | [ticket, reach] |
| | local_map: key siblings | {handle} |
| watch | next_end | [kind, key, batch_end] of the next event |
| map | mark; has_changed | null; whether the map has reported a change since `mark` |
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import TIMEOUT, Cluster, Node, wait_until
from conformance.driver import Driver, Remote, commands
from conformance.packages import Packages

# Longer than a server accepts in one request.
LONG_MS = 600_000


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Sequence[str | Path]]:
    return commands(Packages(tmp_path_factory.mktemp("clients")))


@pytest.fixture(params=["python", "asyncio", "go"])
def driver(programs: dict[str, Sequence[str | Path]], request: pytest.FixtureRequest) -> Iterator[Driver]:
    driver = Driver(request.param, programs[request.param])
    yield driver
    driver.kill()


def connect(driver: Driver, node: Node) -> Remote:
    db: Remote = driver.call("connect", servers=[node.url], retry_ms=TIMEOUT * 500)
    return db


def test_every_read_has_the_time_of_the_stamp(driver: Driver, node: Node) -> None:
    node.put("/key", b"v")
    stamp = node.get("/key").headers["kvdb-stamp"]
    assert set(connect(driver, node)("times", "/key")) == {int(stamp.split(".")[0])}


def test_events_mark_the_end_of_a_listing_and_of_a_batch(driver: Driver, node: Node) -> None:
    db = connect(driver, node)
    db("put", "/a", b"1")
    watch = db("watch", "/")
    assert [watch("next_end") for _ in range(2)] == [["put", "/a", False], ["listed", "", True]]
    db("batch", ops=[{"op": "delete", "key": "/a"}, {"op": "put", "key": "/b", "value": b"2"}])
    assert [watch("next_end")[2] for _ in range(2)] == [False, True]


def test_map_reports_a_losing_sibling_only_on_request(driver: Driver, node: Node) -> None:
    db = connect(driver, node)
    loser = db("put", "/note", b"loses")["dot"]
    db("put", "/note", b"wins", seen=[])
    plain = db("local_map", "/")
    asking = db("local_map", "/", siblings=True)
    for local in plain, asking:
        local("mark")
    db("delete", "/note", seen=[loser])
    wait_until(lambda: asking("has_changed"))
    assert not plain("has_changed")
    assert asking("snapshot") == [{"key": "/note", "value": b"wins"}]


def test_ticket_says_from_where_it_works(driver: Driver, cluster: Cluster) -> None:
    ticket, reach = connect(driver, cluster.peer("laptop"))("share_with_reach")
    assert reach.splitlines()[0] == "the ticket works only on this machine, while this node is running"
    assert connect(driver, cluster.peer("phone"))("subscribe", ticket=ticket, merge=True)["caught_up"]


def test_peer_waits_to_receive_and_to_send(driver: Driver, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    db = connect(driver, phone)
    db("subscribe", ticket=laptop.cli("share", "default").strip(), merge=True)
    db("pause")
    laptop.put("/theirs", b"1")
    db("put", "/ours", b"2")
    paused = db.fails("wait_synced", timeout_ms=LONG_MS).message
    assert "paused" in paused
    assert "subscribe" in paused.partition(";")[2].lower()
    laptop.kill()
    phone.cli("subscribe", "--no-wait", "default")
    error = db.fails("wait_synced", timeout_ms=100)
    assert (error.code, error.retry) == ("not_caught_up", True)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(db, "wait_synced", timeout_ms=LONG_MS)
        laptop.start(command="peer")
        waiting.result()
    assert (phone.get("/theirs").content, laptop.get("/ours").content) == (b"1", b"2")


def test_sole_writer_and_reader_wait_for_each_other(driver: Driver, cluster: Cluster) -> None:
    laptop, phone = cluster.peer("laptop"), cluster.peer("phone")
    writer, reader = connect(driver, laptop), connect(driver, phone)
    ticket = writer("share", read_only=True)
    writer("put", "/alone", b"v")
    writer("wait_synced", timeout_ms=LONG_MS)
    reader("subscribe", ticket=ticket, merge=True)
    for index, db in enumerate([writer, reader]):
        writer("put", f"/{index}", b"v")
        db("wait_synced", timeout_ms=LONG_MS)
        assert phone.get(f"/{index}").ok


def test_replica_waits_for_its_fleet_and_a_member_refuses(driver: Driver, cluster: Cluster) -> None:
    member, replica = cluster.add(), cluster.add()
    member.start(command="up")
    wait_until(member.is_ready)
    replica.flags += ["--fleet-join", member.cli("invite", "--replica=default").strip()]
    replica.start(command="up")
    wait_until(replica.is_ready)
    db = connect(driver, replica)
    member.kill()
    db("put", "/sale", b"paid")
    assert db.fails("wait_synced", timeout_ms=100).code == "not_held"
    member.start(command="up")
    db("wait_synced", timeout_ms=LONG_MS)
    assert member.get("/sale").content == b"paid"
    assert "only a peer or an edge replica" in connect(driver, member).fails("wait_synced", timeout_ms=LONG_MS).message
    assert "timeout must" in db.fails("wait_synced", timeout_ms=-1).message
