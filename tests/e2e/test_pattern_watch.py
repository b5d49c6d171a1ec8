"""Watches of many databases, through the Python client and the CLI."""

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import kvdb
import pytest

from cluster import ADMIN_TOKEN, BINARY, ENVIRONMENT, TIMEOUT, Cluster, Node, wait_until


@pytest.fixture(autouse=True)
def deadline() -> Iterator[None]:
    """A watch waits forever for an event that was lost."""
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the expected event did not arrive"))
    signal.alarm(3 * TIMEOUT)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)


@pytest.fixture(params=["standalone", "fleet"])
def server(request: pytest.FixtureRequest, cluster: Cluster) -> Node:
    """A standalone node, or a member that holds no database."""
    if request.param == "standalone":
        return cluster.standalone(ADMIN_TOKEN)
    member = cluster.fleet(3, ADMIN_TOKEN)[0]
    member.json("POST", "/v1/fleet/drain")
    return member


def put(node: Node, database: str, key: str, value: str = "v") -> None:
    with kvdb.Client(node.url, database=database, token=node.token, retry_for=TIMEOUT) as db:
        db.put(key, value)


def create(node: Node, *databases: str, **settings: int) -> None:
    for database in databases:
        wait_until(lambda: node.request("PUT", f"/v1/databases/{database}", json=settings or None).ok)  # noqa: B023


class Mirror:
    """Applies events as an application would, and records them."""

    def __init__(self) -> None:
        self.data: dict[str, dict[str, bytes | None]] = {}
        self.events: list[tuple[str, str]] = []

    def follow(self, watch: kvdb.DatabasesWatch, is_done: Callable[[], bool]) -> list[tuple[str, str]]:
        self.events = []
        while not is_done():
            database, event = next(watch)
            self.events.append((database, event.kind))
            if event.kind == "reset":
                self.data[database] = {}
            elif event.kind == "dropped":
                del self.data[database]
            elif event.kind == "put":
                self.data.setdefault(database, {})[event.key] = event.value
            elif event.kind == "delete":
                self.data.setdefault(database, {}).pop(event.key, None)
        return self.events

    def until(self, watch: kvdb.DatabasesWatch, database: str, kind: str) -> list[tuple[str, str]]:
        return self.follow(watch, lambda: (database, kind) in self.events)


def test_watch_follows_created_partitioned_and_dropped_databases(server: Node) -> None:
    create(server, "sales-1", "other")
    create(server, "sales-2", partitions=4, partition_depth=1)
    keys = {f"/{n}": b"v" for n in range(8)}
    for key in keys:
        put(server, "sales-2", key)
    put(server, "other", "/a")
    mirror = Mirror()
    with kvdb.Client(server.url, token=server.token) as db:
        with db.watch_databases("sales-*") as watch:
            assert mirror.until(watch, "", "ready").count(("sales-2", "listed")) == 1
            assert mirror.data == {"sales-1": {}, "sales-2": keys}
            create(server, "sales-3")
            put(server, "sales-3", "/new")
            server.json("DELETE", "/v1/databases/sales-1")
            server.json("DELETE", "/v1/databases/sales-2/keys/0")
            del keys["/0"]
            events = mirror.follow(watch, lambda: mirror.data == {"sales-2": keys, "sales-3": {"/new": b"v"}})
            assert ("sales-2", "reset") not in events
            cursors = watch.cursors
        assert set(cursors) == {"sales-2", "sales-3"}

        server.json("DELETE", "/v1/databases/sales-3")
        create(server, "sales-3")
        put(server, "sales-2", "/1", "later")
        with db.watch_databases("sales-*", cursors=cursors) as watch:
            events = mirror.follow(watch, lambda: mirror.data == {"sales-2": keys | {"/1": b"later"}, "sales-3": {}})
        assert ("sales-3", "dropped") in events
        assert ("sales-2", "reset") not in events


def test_watch_from_now_skips_existing_keys_and_other_prefixes(server: Node) -> None:
    create(server, "sales-1")
    put(server, "sales-1", "/a/old")
    mirror = Mirror()
    with kvdb.Client(server.url, token=server.token) as db, db.watch_databases("s*", "/a", start="now") as watch:
        mirror.until(watch, "", "ready")
        before = watch.cursors
        put(server, "sales-1", "/b/new")
        mirror.follow(watch, lambda: watch.cursors != before)
        put(server, "sales-1", "/a/new")
        mirror.until(watch, "sales-1", "put")
    assert mirror.data == {"sales-1": {"/a/new": b"v"}}


def test_unusable_cursor_resets_only_its_database(server: Node) -> None:
    create(server, "sales-1", "sales-2")
    for database in "sales-1", "sales-2":
        put(server, database, "/a")
    mirror = Mirror()
    with kvdb.Client(server.url, token=server.token) as db:
        with db.watch_databases("sales-*") as watch:
            mirror.until(watch, "", "ready")
            cursors = watch.cursors
        # A position in a history that sales-1 does not have.
        cursors["sales-1"] = cursors["sales-1"].split(":")[0] + ":" + cursors["sales-2"].split(":")[1]
        with db.watch_databases("sales-*", cursors=cursors) as watch:
            events = [it for it in mirror.until(watch, "sales-1", "listed") if it[0]]
            assert events == [("sales-1", "reset"), ("sales-1", "put"), ("sales-1", "listed")]
            put(server, "sales-2", "/b")
            assert ("sales-2", "reset") not in mirror.until(watch, "sales-2", "put")


def test_token_sees_only_its_database_and_prefix(server: Node) -> None:
    create(server, "sales-1", "sales-2")
    for database, key in ("sales-1", "/a/k"), ("sales-1", "/b/k"), ("sales-2", "/a/k"):
        put(server, database, key)
    grant = {"scopes": ["read"], "database": "sales-1", "prefix": "/a"}
    secret = server.json("POST", "/v1/tokens/shop", json=grant)["secret"]
    mirror = Mirror()
    with kvdb.Client(server.url, token=secret) as db:
        with pytest.raises(kvdb.Error, match="limited to keys below /a"):
            db.watch_databases("*")
        # A cursor must not reveal whether another database exists.
        with db.watch_databases("*", "/a", cursors={"sales-2": "0:0", "sales-3": "0:0"}) as watch:
            assert {database for database, _ in mirror.until(watch, "", "ready")} == {"", "sales-1"}
            assert mirror.data == {"sales-1": {"/a/k": b"v"}}
            server.json("DELETE", "/v1/tokens/shop")
            with pytest.raises(kvdb.Error, match="token"):
                list(watch)


def test_bad_input_is_named(node: Node, tmp_path: Path) -> None:
    with kvdb.Client(node.url) as db:
        with pytest.raises(kvdb.Error, match="invalid database pattern"):
            db.watch_databases("sales-?")
        with pytest.raises(kvdb.Error, match="the cursor of sales-1"):
            db.watch_databases("sales-*", cursors={"sales-1": "0"})
    file = tmp_path / "cursors"
    for text, flags, cause in [
        ("notes", [], "not a cursor file"),
        ('{"prefix": "/other", "cursors": {}}', [], "belongs to a watch of the prefix"),
        ("", ["--from", "0"], "--from needs a single database"),
    ]:
        file.write_text(text)
        with pytest.raises(AssertionError, match=cause):
            node.cli("watch", "--db", "*", "--cursors", file, *flags)
        assert file.read_text() == text


def test_unavailable_database_holds_up_no_other_and_resumes(cluster: Cluster) -> None:
    nodes = cluster.fleet(3)
    create(nodes[0], "sales-1")
    create(nodes[0], "sales-2", holders=1)
    put(nodes[0], "sales-2", "/a")
    served_by = nodes[0].request("GET", "/v1/databases/sales-2/keys/a").headers["kvdb-served-by"]
    holder, asked, _ = sorted(nodes, key=lambda it: it.json("GET", "/v1/status")["peer_id"] != served_by)
    mirror = Mirror()
    with kvdb.Client(asked.url) as db, db.watch_databases("sales-*") as watch:
        mirror.until(watch, "", "ready")
        holder.kill()
        put(asked, "sales-1", "/a")
        mirror.follow(watch, lambda: ("sales-2", "unavailable") in mirror.events and "/a" in mirror.data["sales-1"])
        holder.start()
        put(asked, "sales-2", "/b")
        assert ("sales-2", "reset") not in mirror.follow(watch, lambda: "/b" in mirror.data["sales-2"])


def test_killed_follower_and_killed_member_lose_no_change(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.fleet(4)
    databases = [f"sales-{n}" for n in range(12)]
    create(nodes[0], *databases)
    file, output = tmp_path / "cursors", tmp_path / "output"
    command = [str(BINARY), "watch", "--db", "sales-*", "--list", "--json", "--cursors", str(file), "--server"]

    def events(kind: str) -> list[tuple[str, str | None]]:
        lines = map(json.loads, output.read_text().split("\n")[:-1])
        return [(it["database"], it.get("key")) for it in lines if it["event"] == kind]

    def write(key: str) -> Callable[[], bool]:
        for database in databases:
            put(nodes[3], database, key)
        return lambda: {(database, key) for database in databases} <= set(events("put"))

    def follow(*servers: Node) -> subprocess.Popen[bytes]:
        with output.open("w") as stdout:
            return subprocess.Popen([*command, ",".join(it.url for it in servers)], env=ENVIRONMENT, stdout=stdout)

    def is_saved() -> bool:
        cursors = json.loads(file.read_text())["cursors"] if file.exists() else {}
        return sum(not it.endswith(":") for it in cursors.values()) == len(databases)

    write("/listed")
    mirror, follower = Mirror(), follow(nodes[0], nodes[1])
    try:
        with kvdb.Client([nodes[0].url, nodes[1].url]) as db, db.watch_databases("sales-*") as watch:
            mirror.until(watch, "", "ready")
            wait_until(is_saved)
            nodes[0].kill()
            wait_until(write("/failover"))
            seen = mirror.follow(watch, lambda: all("/failover" in keys for keys in mirror.data.values()))
        assert "reset" not in {kind for _, kind in seen}
        assert len(events("reset")) == len(databases)
        follower.kill()
        follower.wait()
        has_arrived = write("/resumed")
        follower = follow(nodes[2])
        wait_until(has_arrived)
        assert events("reset") == []
    finally:
        follower.kill()
        follower.wait()
