"""Behaviour of the Python clients that has no counterpart in other languages."""

import asyncio
import math
import os
import sys
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import kvdb
import pytest

from cluster import ROOT, TIMEOUT, Node, run, wait_until
from conformance.faults import Member, Proxy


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


def test_lease_survives_a_clock_step_but_not_a_suspend(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with kvdb.Client(node.url) as db:
        lease, later = db.lock("/lock", ttl=3600), time.time() + 3600
        monkeypatch.setattr(time, "time", lambda: later)
        assert lease.held
        # A suspend stops the monotonic clock.
        resumed = time.clock_gettime(time.CLOCK_BOOTTIME) + 3600
        monkeypatch.setattr(time, "clock_gettime", lambda _: resumed)
        assert not lease.held


def test_close_gives_a_waiting_write_its_outcome_and_request_id(node: Node) -> None:
    with Proxy(node, "hang") as proxy, ThreadPoolExecutor() as threads:
        with kvdb.Client(proxy.url) as db:
            write = threads.submit(db.put, "/k", "v", request="ab" * 16)
            wait_until(lambda: not proxy.script)
        error = write.exception(TIMEOUT)
    assert isinstance(error, kvdb.MaybeWritten)
    assert (error.request, error.retry) == ("ab" * 16, False)


def test_derived_clients_share_the_thread_and_the_connections(node: Node) -> None:
    def resources() -> tuple[int, int]:
        return threading.active_count(), len(os.listdir("/proc/self/fd"))

    with kvdb.Client(node.url) as db:
        db.put("/key", "")
        threads, descriptors = resources()
        derived = [db.database("default") for _ in range(20)]
        assert all(client.get("/key") for client in derived)
        # A slow call adds a connection for its probe.
        assert resources() <= (threads, descriptors + 1)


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


def test_unfinished_listing_is_streamed_and_ends_with_its_iterator_or_client(node: Node) -> None:
    async def close_midway() -> None:
        async with kvdb.AsyncClient(node.url) as db:
            await anext(entries := db.list())
        with pytest.raises(kvdb.Error, match="client is closed"):
            _ = [entry async for entry in entries]

    for number in range(24):
        node.put(f"/{number}", b"v" * (1 << 19))
    asyncio.run(close_midway())
    with kvdb.Client(node.url) as db:
        tracemalloc.start()
        count, (_, peak) = sum(1 for _ in db.list()), tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert (count, peak < 8 << 20) == (24, True)
        next(db.list())
        wait_until(lambda: not db._inner._transport._tasks)
        next(paged := db.list(paged=True))
        node.kill()
        node.start()
        assert sum(1 for _ in paged) == 23


def test_watch_stays_usable_after_its_timeout(node: Node) -> None:
    def has_event() -> bool:
        with suppress(TimeoutError):
            return next(watch).key == "/leader/a"
        return False

    with kvdb.Client(node.url) as db:
        watch = db.watch("/leader", start="now", timeout=0.01)
        db.put("/leader", "")
        with pytest.raises(TimeoutError, match="exact=True"):
            next(watch)
        db.put("/leader/a", "")
        wait_until(has_event)
        with pytest.raises(TimeoutError):
            list(db.watch_databases("*", timeout=0.01))


def test_local_map_signals_changes_and_outages(node: Node) -> None:
    def wait_for(colour: bytes, stale: bool) -> None:
        version = local.version
        while (local.get("config/colour"), local.stale) != (colour, stale):
            version = local.wait_changed(version, TIMEOUT)

    with kvdb.Client(node.url) as db, ThreadPoolExecutor() as threads:
        local = db.local_map("/config")
        with pytest.raises(TimeoutError):
            local.wait_changed(local.version, 0.01)
        changes: list[Callable[[], None]] = [lambda: node.put("/config/colour", b"red"), node.kill, node.start]
        for change, stale in zip(changes, [False, True, False], strict=True):
            waiting = threads.submit(wait_for, b"red", stale)
            change()
            waiting.result()
        waiting = threads.submit(wait_for, b"never", False)
        local.close()
        assert ("closed" in str(waiting.exception()), local.stale) == (True, True)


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


@pytest.fixture
def members() -> Iterator[list[Member]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Member(peer)) for peer in "abc"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time for searches, which only the test advances."""
    now = [0.0]
    monkeypatch.setattr("kvdb._transport.monotonic", lambda: now[0])
    return now


def write_and_search(db: kvdb.Client) -> str | None:
    """Returns the member that got the write, once the client's background tasks have ended."""
    dot = db.put("/k", "").dot
    wait_until(lambda: not db._inner._transport._tasks)
    return dot


def test_all_attempts_of_a_write_name_one_steady_process(members: list[Member]) -> None:
    first, second, _ = members
    with kvdb.Client([first.url, second.url]) as db:

        def named(member: Member, request: str | None = None) -> str | None:
            assert db.put("/k", "", request=request).dot == member.peer
            return member.named

        assert named(first) is None
        assert named(first) == "a1"
        assert named(first, "ab" * 16) == "none"
        first.write_status = 502
        assert named(second) == "a1"
        second.process = "b2"
        db.write_many([kvdb.Put("/k", "")])
        assert second.named == "b1"
        assert [named(second) for _ in range(101)] == [None] * 100 + ["b2"]


@pytest.mark.parametrize("many", [False, True])
def test_writes_move_to_the_named_holder(members: list[Member], many: bool) -> None:
    members[0].holder, members[1].hangs = "c", True
    with kvdb.Client([member.url for member in members]) as db:
        write: Any = (lambda: db.write_many([kvdb.Put("/k", "")])[0]) if many else (lambda: db.put("/k", ""))
        wait_until(lambda: write().dot == "c")


def test_searches_are_five_seconds_apart_although_the_holder_varies(members: list[Member], clock: list[float]) -> None:
    a, b, c = members
    a.holder, b.holder = "b", "a"
    with kvdb.Client([a.url, b.url, c.url]) as db:
        for clock[0], expected in (0, "a"), (4.9, "b"), (5, "b"), (9.9, "a"):
            assert write_and_search(db) == expected
    assert c.searches == 2


def test_no_search_without_another_server_or_holder(members: list[Member], clock: list[float]) -> None:
    a, b, c = members
    c.holder = "a"
    with kvdb.Client([a.url, b.url]) as db, kvdb.Client(c.url) as single:
        for clock[0] in 0, 10:
            assert (write_and_search(db), write_and_search(single)) == ("a", "c")
    assert [member.searches for member in members] == [1, 0, 0]


def test_write_with_a_precondition_starts_no_search(members: list[Member]) -> None:
    a, b, _ = members
    a.holder = "b"
    with kvdb.Client([a.url, b.url]) as db:
        db.put("/k", "", if_absent=True)
        wait_until(lambda: not db._inner._transport._tasks)
    assert a.searches == 0


@pytest.mark.parametrize("state", ["unlisted", "unready", "unreachable", "silent"])
def test_client_stays_if_it_cannot_use_the_holder(members: list[Member], state: str) -> None:
    a, b, _ = members
    a.holder = "c" if state == "unlisted" else "b"
    b.ready_status, b.hangs = 503 if state == "unready" else 200, state == "silent"
    if state == "unreachable":
        b.server_close()
    with kvdb.Client([a.url, b.url], retry_for=0) as db:
        assert [write_and_search(db), write_and_search(db)] == ["a", "a"]
    assert a.searches


def test_client_returns_to_a_failed_holder_only_later(members: list[Member], clock: list[float]) -> None:
    a, b, _ = members
    a.write_status, b.holder = 502, "a"
    with kvdb.Client([a.url, b.url]) as db:
        assert write_and_search(db) == "b"
        a.write_status = 200
        for clock[0], expected in (29, "b"), (35, "b"), (36, "a"):
            assert write_and_search(db) == expected


def test_close_ends_a_search(members: list[Member]) -> None:
    a, b, _ = members
    a.holder, b.hangs = "b", True

    async def close_during_search() -> None:
        async with kvdb.AsyncClient([a.url, b.url]) as db:
            await db.put("/k", "")
            await asyncio.to_thread(wait_until, lambda: b.searches)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(close_during_search())


def test_child_that_is_forked_during_a_search_finds_the_holder_itself(members: list[Member]) -> None:
    a, b, c = members
    a.holder, b.hangs = "c", True
    with kvdb.Client([a.url, b.url, c.url]) as db:
        db.put("/k", "")
        wait_until(lambda: b.searches)
        if (child := os.fork()) == 0:
            try:
                wait_until(lambda: db.put("/k", "").dot == "c")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        wait_until(lambda: db.put("/k", "").dot == "c")
