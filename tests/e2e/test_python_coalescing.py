"""Concurrent calls of the Python client share requests, and keep their own outcomes."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import kvdb
import pytest

from cluster import TIMEOUT, Node, wait_until
from conformance.faults import Action, Proxy

IDS = ["a" * 32, "b" * 32, "c" * 32]


@pytest.fixture(autouse=True)
def no_request_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvdb._coalesce.SLOW_REQUEST", TIMEOUT)


async def script_ended(proxy: Proxy) -> None:
    await asyncio.to_thread(wait_until, lambda: not proxy.script)


@asynccontextmanager
async def busy(node: Node, *script: Action, **options: Any) -> AsyncIterator[tuple[kvdb.AsyncClient, Proxy]]:
    """Two puts with these options hang, so that the next ones form a group."""
    with Proxy(node, "hang", "hang") as proxy:
        async with asyncio.timeout(TIMEOUT), kvdb.AsyncClient(proxy.url, retry_for=TIMEOUT) as db:
            hanging = asyncio.gather(*(db.put("/k", "", **options) for _ in range(2)), return_exceptions=True)
            await script_ended(proxy)
            proxy.script += script
            yield db, proxy
        await hanging
        assert not db._coalescer._lanes


def test_writes_in_one_request_keep_their_options_and_outcomes(node: Node) -> None:
    async def write() -> None:
        async with busy(node, "forward", "forward", if_absent=True) as (db, proxy):
            dot = (await db.put("/old", "")).dot
            proxy.then = "hang"
            new, taken, bad, _ = await asyncio.gather(
                db.put("/new", b"\xff", if_absent=True, ttl=3600),
                db.put("/old", "", if_absent=True, request=IDS[0]),
                db.put("/" + "k" * 2000, "", if_absent=True),
                db.delete("/old", if_match=dot, seen=[]),
                return_exceptions=True,
            )
            assert isinstance(taken, kvdb.ConditionFailed)
            assert (taken.key, taken.current, taken.request) == ("/old", dot, IDS[0])
            assert type(bad) is kvdb.Error
            assert isinstance(new, kvdb.Written)
            assert (entry := await db.get("/new"))
            assert (entry.value, entry.dot, bool(entry.expires_ms)) == (b"\xff", new.dot, True)
            assert await db.get("/old")

    asyncio.run(write())


def test_gets_in_one_request_return_what_separate_gets_do(node: Node) -> None:
    async def read(url: str) -> None:
        keys = ["/a", "/a", "a//", "/absent", *["/large"] * 6, "/a"]
        async with kvdb.AsyncClient(url) as db:
            together = await asyncio.gather(*map(db.get, keys))
            assert len(reads) < len(keys)
            assert together == [await db.get(key) for key in keys]

    node.put("/a", b"\xff", ttl_ms=3_600_000)
    node.put("/large", b"v" * (1 << 20))
    reads: list[None] = []
    with Proxy(node) as proxy:
        proxy.after_read = lambda: reads.append(None)
        asyncio.run(read(proxy.url))


@pytest.mark.parametrize(("fault", "attempts"), [("lose_response", 2), ("redirect", 1)])
def test_writes_of_a_failed_request_take_effect_once(node: Node, fault: Action, attempts: int) -> None:
    async def write() -> None:
        async with busy(node, fault, if_absent=True) as (db, proxy):
            await asyncio.gather(*(db.put(it, "", if_absent=True, request=it) for it in IDS))
            assert sorted(proxy.writes) == sorted((it, 200) for it in IDS * attempts)

    asyncio.run(write())


def test_cancelled_write_affects_no_other(node: Node) -> None:
    async def write() -> None:
        release = threading.Event()
        async with busy(node, lambda: release.wait(TIMEOUT)) as (db, proxy):
            unsent, sent, kept = (asyncio.create_task(db.put(it, "", request=it)) for it in IDS)
            await asyncio.sleep(0)
            unsent.cancel()
            await script_ended(proxy)
            sent.cancel()
            await asyncio.wait([sent])
            release.set()
            assert (await kept).dot
            assert proxy.writes == [(it, 200) for it in IDS[1:]]

    asyncio.run(write())


def test_slow_request_suspends_coalescing_and_close_gives_its_outcomes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write() -> None:
        async with busy(node, "hang") as (db, proxy):
            shared = asyncio.gather(*(db.put(it, "", request=it) for it in IDS), return_exceptions=True)
            await script_ended(proxy)
            proxy.script += ["forward", "forward"]
            await asyncio.gather(db.put("/a", ""), db.put("/b", ""))
            assert not proxy.script
        assert [error.request for error in await shared if isinstance(error, kvdb.MaybeWritten)] == IDS

    monkeypatch.setattr("kvdb._coalesce.SLOW_REQUEST", 0)
    asyncio.run(write())
