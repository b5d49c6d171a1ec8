"""Watches reproduce the listing while a node's clock is wrong, and after it is corrected."""

import struct
import threading
from contextlib import suppress
from itertools import takewhile

import kvdb
import pytest

from cluster import BINARY, ROOT, TIMEOUT, Cluster, Node, program, run, wait_until

HOUR = 3600


class Skewed:
    """A node with an adjustable clock."""

    def __init__(self, node: Node, command: str) -> None:
        self.node, self.command = node, command
        self.library, self.control = node.directory.with_suffix(".so"), node.directory.with_suffix(".clock")
        run(program("cc"), "-std=c23", "-shared", "-fPIC", "-o", self.library, ROOT / "tests/c/clock.c")
        self.control.write_bytes(bytes(16))
        self.start()

    def start(self) -> None:
        variables = [f"LD_PRELOAD={self.library}", f"FAULTY_CLOCK_CONTROL={self.control}"]
        self.node.start(["env", *variables, BINARY], self.command)

    def set_ahead(self, seconds: int) -> None:
        with self.control.open("r+b") as file:
            file.write(struct.pack("q", seconds * 1000))


@pytest.fixture
def peer(cluster: Cluster) -> Skewed:
    """It has the expiring key `/t`, which an absent subscriber keeps from being deleted."""
    peer, absent = Skewed(cluster.add(), "peer"), cluster.add()
    absent.start(command="peer")
    peer.node.put("/t", b"", ttl_ms=600_000)
    with kvdb.Client(peer.node.url) as db, kvdb.Client(absent.url) as other:
        other.subscribe(db.share(), merge=True, timeout=TIMEOUT)
        db.wait_sent(TIMEOUT)
    absent.kill()
    return peer


def test_resumed_watch_reports_a_key_that_was_revived_during_a_crash_once(peer: Skewed) -> None:
    with kvdb.Client(peer.node.url) as db:
        with db.watch(start="now", timeout=TIMEOUT) as watch:
            peer.set_ahead(HOUR)
            event = next(watch)
            assert event.kind == "delete"
        peer.node.kill()
        peer.set_ahead(0)
        peer.start()
        for expected in ["/t"], []:
            assert event.cursor
            with db.watch(start=event.cursor, timeout=TIMEOUT) as watch:
                db.put("/y", "")
                assert [it.key for it in takewhile(lambda it: it.key != "/y", watch)] == expected
                db.put("/z", "", ttl=300)
                event = next(watch)


def test_pattern_watch_follows_the_clock(peer: Skewed) -> None:
    def follow() -> None:
        with suppress(kvdb.Error):
            for _, event in watch:
                last[event.key] = event.kind

    last: dict[str | None, str] = {}
    with kvdb.Client(peer.node.url) as db, db.watch_databases("d*", start="list") as watch:
        threading.Thread(target=follow, daemon=True).start()
        for ahead, kind in (0, "put"), (HOUR, "delete"), (0, "put"):
            peer.set_ahead(ahead)
            wait_until(lambda: last.get("/t") == kind)  # noqa: B023


def test_offline_replica_hides_the_same_keys_in_watches_and_listings(cluster: Cluster) -> None:
    (member,), node = cluster.fleet(1), cluster.add()
    node.flags += ["--fleet-join", member.cli("invite", "--replica", "default").strip()]
    replica = Skewed(node, "run")
    member.put("/t", b"", ttl_ms=600_000)
    wait_until(lambda: node.get("/t").ok and (node.directory / "fleet-time").exists())
    member.kill()
    with kvdb.Client(node.url) as db, db.local_map() as watched:
        for ahead, keys in (HOUR, []), (0, ["/t"]):
            replica.set_ahead(ahead)
            wait_until(lambda: list(watched) == [it.key for it in db.list()] == keys)  # noqa: B023
