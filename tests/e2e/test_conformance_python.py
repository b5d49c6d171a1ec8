"""Behaviour of the Python clients that has no counterpart in other languages."""

import asyncio
import math
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import kvdb
import pytest

from cluster import ROOT, TIMEOUT, Node, run, wait_until
from conformance.faults import Proxy


def test_arguments_of_the_wrong_type_are_named(node: Node) -> None:
    with kvdb.Client(node.url) as client:
        db: Any = client
        calls: dict[str, Callable[[], object]] = {
            "a value must be": lambda: db.put("/k", 7),
            "a key or prefix must be": lambda: db.get(b"/k"),
            "ttl must be": lambda: db.put("/k", "v", ttl="1h"),
            "seen must be": lambda: db.delete("/k", seen="a-1"),
            "an op must be": lambda: db.batch([("/k", "v")]),
            "unexpected keyword argument 'ttl_ms'": lambda: db.put("/k", "v", ttl_ms=1),
        }
        for message, call in calls.items():
            with pytest.raises(TypeError, match=message):
                call()
        assert db.update("/k", lambda _: None) is None
        assert list(db.list()) == []


@pytest.mark.parametrize("client", [kvdb.Client, kvdb.AsyncClient])
def test_negative_or_non_finite_max_delay_is_rejected(client: Callable[..., object]) -> None:
    for delay in [-0.001, timedelta(seconds=-1), math.inf, math.nan]:
        with pytest.raises(ValueError, match="max_delay must be"):
            client("http://127.0.0.1:1", max_delay=delay)


def test_with_block_releases_a_lock_and_reports_its_loss(node: Node) -> None:
    async def hold() -> None:
        async with kvdb.AsyncClient(node.url) as db, await db.lock("/lock", timedelta(hours=1)):
            assert node.get("/lock").ok

    def lose(db: kvdb.Client) -> None:
        with db.lock("/lock", ttl=6) as lease:
            db.put("/lock", "taken")
            assert lease.wait_lost(TIMEOUT)

    asyncio.run(hold())
    assert node.get("/lock").status_code == 404
    with kvdb.Client(node.url) as db, pytest.raises(kvdb.LeaseLost):
        lose(db)
    assert node.get("/lock").content == b"taken"


def test_lease_ends_when_only_the_wall_clock_has_passed_its_deadline(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    with kvdb.Client(node.url) as db:
        lease, later = db.lock("/lock", ttl=3600), time.time() + 3600
        # A suspend stops the monotonic clock.
        monkeypatch.setattr(time, "time", lambda: later)
        assert not lease.held


def test_close_gives_a_waiting_write_its_outcome_and_request_id(node: Node) -> None:
    with Proxy(node, "hang") as proxy, ThreadPoolExecutor() as threads:
        with kvdb.Client(proxy.url) as db:
            write = threads.submit(db.put, "/k", "v", request="ab" * 16)
            wait_until(lambda: not proxy.script)
        error = write.exception(TIMEOUT)
    assert isinstance(error, kvdb.MaybeWritten)
    assert (error.request, error.retry) == ("ab" * 16, False)


def test_database_is_created_with_its_partitioning(node: Node) -> None:
    with kvdb.Client(node.url, database="events") as db, kvdb.Client(node.url, database="plain") as plain:
        with pytest.raises(kvdb.Error, match="give both"):
            db.create_database(partitions=4)
        for _ in range(2):
            db.create_database(partitions=4, partition_depth=2)
            plain.create_database()
        with pytest.raises(kvdb.Error, match="other partitioning"):
            plain.create_database(partitions=4, partition_depth=2)
        with pytest.raises(kvdb.Error, match="4 partitions at depth 2"):
            db.batch([kvdb.Put("/u/1", "v"), kvdb.Put("/u/2", "v")])


def test_forked_child_reconnects_and_leaves_its_parent_alone(node: Node) -> None:
    paths = f"{Path(kvdb.__file__).parents[1]}:{ROOT}/tests/e2e"
    run(sys.executable, "-m", "conformance.forking", node.url, PYTHONPATH=paths)


def test_dropped_client_ends_its_thread_once_nothing_needs_it(node: Node) -> None:
    before = set(threading.enumerate())
    watch = kvdb.Client(node.url).watch(start="now")
    node.put("/k", b"v")
    assert next(watch).key == "/k"
    del watch
    wait_until(lambda: set(threading.enumerate()) <= before)


def test_cancelled_close_still_ends_a_registration(node: Node) -> None:
    async def cancel() -> None:
        async with kvdb.AsyncClient(node.url) as db:
            registration = await db.register("/service", "", ttl=3600)
            closing = asyncio.create_task(registration.close())
            await asyncio.sleep(0)
            closing.cancel()
            await asyncio.wait([closing])
            assert not registration.registered

    asyncio.run(cancel())
