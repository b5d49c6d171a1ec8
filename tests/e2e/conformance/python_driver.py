"""The driver of both Python clients; see driver.py. Its argument is the name of the class."""

import asyncio
import base64
import dataclasses
import inspect
import json
import logging
import signal
import ssl
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import UTC, datetime
from typing import Any

import kvdb

BLOCKING = sys.argv[1] == "Client"
objects: list[Any] = []
# By the id of a map, its version at the last op `mark`.
marks: dict[int, int] = {}
callers = ThreadPoolExecutor(512)


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def finishes(work: Awaitable[object], seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await work
    except TimeoutError:
        return False
    return True


async def cancel(call: Callable[[], Any], seconds: float) -> None:
    """Cancels a call after a time, or interrupts it as Ctrl-C does."""
    if not BLOCKING:
        await finishes(call(), seconds)
        return
    if sys.platform == "win32":
        # Windows has no alarm. As with its Ctrl-C, the signal arrives on another thread, and ends no wait.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        timer = threading.Timer(seconds, signal.raise_signal, [signal.SIGINT])
        with suppress(KeyboardInterrupt):
            timer.start()
            try:
                call()
            finally:
                timer.cancel()
                timer.join()
    else:
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, seconds)
        with suppress(KeyboardInterrupt):
            call()
        signal.alarm(0)


def keep(new: Any) -> dict[str, Any] | None:
    if new is None:
        return None
    objects.append(new)
    return {"handle": len(objects) - 1, "dot": getattr(new, "dot", None)}


def arguments(request: dict[str, Any]) -> dict[str, Any]:
    """Converts the fields of a request to keyword arguments."""
    converted: dict[str, Any] = {}
    for name, field in request.items():
        if name.endswith("_ms"):
            converted[name.removesuffix("_ms")] = field / 1000
        elif name not in ("op", "on"):
            converted[name] = base64.b64decode(field) if name == "value" else field
    return converted


def connect(
    retry: float, ca: str | None = None, cert: str | None = None, cert_key: str | None = None, **options: Any
) -> Any:
    tls = ssl.create_default_context(cafile=ca) if ca else None
    if tls:
        tls.set_alpn_protocols(["h2", "http/1.1"])
    if tls and cert:
        tls.load_cert_chain(cert, cert_key)
    return (kvdb.Client if BLOCKING else kvdb.AsyncClient)(tls=tls, retry_for=retry, **options)


def batch_op(op: dict[str, Any]) -> Any:
    if op["op"] == "fence":
        return objects[op["on"]].fence
    return (kvdb.Put if op["op"] == "put" else kvdb.Delete)(**arguments(op))


def concatenate(siblings: Sequence[kvdb.Entry]) -> bytes:
    return b"".join(sorted(sibling.value for sibling in siblings))


async def churn(db: Any, key: str, limit: int) -> None:
    for index in range(limit):
        await done((await done(db.watch(key))).close())
        await done((db.watch if index % 2 else db.local_map)(key))
        for call in [] if BLOCKING else [db.get, db.watch, db.local_map]:
            task = asyncio.create_task(call(key))
            for _ in range(index):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])


async def collect(entries: Any) -> list[kvdb.Entry]:
    return list(entries) if BLOCKING else [entry async for entry in entries]


def start(db: Any, request: dict[str, Any]) -> asyncio.Future[Any]:
    call, given = getattr(db, request["op"]), arguments(request)
    return asyncio.wrap_future(callers.submit(call, **given)) if BLOCKING else asyncio.create_task(call(**given))


async def read_every_way(db: Any, key: str) -> list[Any]:
    found = [await done(db.get(key)), await done(db.head(key)), *await done(db.get_many([key]))]
    found += [*await done(db.siblings(key)), *await collect(db.list())]
    found.append(await execute("next", await done(db.watch(key, exact=True)), {}))
    return [entry for entry in found if entry.key == key]


def transfer_end(given: dict[str, Any], mode: str) -> AbstractContextManager[Any]:
    path = given.pop("path")
    return open(path, mode) if given.pop("stream", False) else nullcontext(path)


async def execute(op: str, on: Any, given: dict[str, Any]) -> Any:
    match op:
        case "connect":
            return keep(connect(**given))
        case "database":
            return keep(on.database(given["database"]))
        case "reset":
            for client in objects:
                if isinstance(client, kvdb.Client | kvdb.AsyncClient):
                    await done(client.close())
            objects.clear()
        case "get" | "get_many" | "siblings" | "put" | "delete" | "release" | "fencing_number" | "close":
            return await done(getattr(on, op)(**given))
        case "revoke_ticket":
            return await done(on.revoke_ticket(given["ticket"]))
        case "add" | "counter" | "tickets":
            return await done(getattr(on, op)(**given))
        case "share" | "subscribe" | "pause" | "unsubscribe" | "subscribers" | "make_read_only" | "remove_subscriber":
            return await done(getattr(on, op)(**given))
        case "together":
            for request in given.get("unawaited", []):
                start(on, request).add_done_callback(asyncio.Future.exception)
            return await asyncio.gather(*(start(on, request) for request in given["ops"]))
        case "conflicts":
            return [[entry.key, entry.siblings] for entry in await collect(on.conflicts(given.pop("key"), **given))]
        case "count_siblings":
            return [entry.siblings for entry in await read_every_way(on, **given)]
        case "times":
            return [round(entry.time.timestamp() * 1000) for entry in await read_every_way(on, **given)]
        case "wait_synced":
            return await done(on.wait_synced(**given))
        case "share_with_reach":
            ticket = await done(on.share())
            return [ticket, ticket.reach]
        case "next_end":
            event = await execute("next", on, {})
            return [event.kind, event.key, event.batch_end]
        case "author_names":
            return [entry.author_name for entry in await done(on.siblings(**given))]
        case "next_count":
            event = await execute("next", on, {})
            return [event.key, event.siblings]
        case "touch":
            return await done(on.touch(**{"ttl": None, **given}))
        case "list":
            return await collect(on.list(given.pop("key"), **given))
        case "scan":
            return [[entry.key, entry.size, entry.value.decode()] for entry in await execute("list", on, given)]
        case "head":
            entry = await done(on.head(**given))
            return entry and [entry.dot, entry.size, entry.expires_ms]
        case "write_many":
            return await done(on.write_many(map(batch_op, given.pop("ops")), **given))
        case "trash":
            entries = await collect(on.trash(given.pop("key"), **given))
            return [
                {name: getattr(lost, name) for name in ("key", "value", "loss", "change", "remover_name")}
                for lost in entries
            ]
        case "undo" | "undo_prefix":
            since = datetime.fromtimestamp(given.pop("since"), UTC) if "since" in given else given.pop("within", None)
            return await done(getattr(on, op)(given.pop("key"), since=since, **given))
        case "put_file" | "get_file":
            with transfer_end(given, "rb" if op == "put_file" else "wb") as end:
                return await done(getattr(on, op)(given.pop("key"), end, **given))
        case "files":
            return await collect(on.files(given["key"]))
        case "delete_file" | "delete_uploads":
            return await done(getattr(on, op)(**given))
        case "empty_trash":
            return await done(on.empty_trash())
        case "delete_prefix":
            return await done(on.delete_prefix(given["key"]))
        case "backlog":
            return await done(on.wait_sent(**given) if given else on.backlog())
        case "churn":
            await churn(on, **given)
        case "batch":
            return await done(on.batch(map(batch_op, given.pop("ops")), **given))
        case "update":
            suffix = given.pop("value")
            return {"value": await done(on.update(change=lambda old: (old or b"") + suffix, **given))}
        case "resolve":
            merged = await done(on.resolve(merge=concatenate, **given))
            return None if merged is None else {"value": merged}
        case "put_all" if BLOCKING:
            with ThreadPoolExecutor(64) as threads:
                list(threads.map(on.put, given["keys"], given["keys"]))
        case "put_all":
            await asyncio.gather(*(on.put(key, key) for key in given["keys"]))
        case "cancelled_get":
            return await finishes(on.get(given["key"]), given["wait"])
        case "cancelled_lock":
            await cancel(lambda: on.lock(given["key"], given["ttl"]), given["wait"])
        case "cancelled_release":
            await cancel(on.release, given["wait"])
        case "watch" | "local_map" | "register" | "try_lock" | "lock":
            try:
                return keep(await done(getattr(on, op)(given.pop("key"), **given)))
            except TimeoutError:
                return None
        case "next":
            return next(on, None) if BLOCKING else await anext(on, None)
        case "mark":
            marks[id(on)] = on.version
        case "has_changed":
            return marks[id(on)] != on.version
        case "snapshot":
            return [{"key": key, "value": value} for key, value in on.items()]
        case "held":
            return on.held if isinstance(on, kvdb.Lease | kvdb.AsyncLease) else on.registered
        case "wait_lost":
            seconds = max(given["until"] - time.time(), 0.001)
            if not BLOCKING:
                return await finishes(on.wait_lost(), seconds)
            return on.wait_lost(seconds)
        case _:
            raise NotImplementedError(op)
    return None


def describe(error: Exception) -> dict[str, Any]:
    known = error if isinstance(error, kvdb.Error) else kvdb.Error(str(error))
    kind = {kvdb.ConditionFailed: "condition_failed", kvdb.MaybeWritten: "maybe_written", kvdb.Error: "other"}
    condition = [known.key, known.reason, known.current] if isinstance(known, kvdb.ConditionFailed) else None
    return {
        "kind": kind[type(known)],
        "condition": condition,
        "message": str(known),
        "reason": known.reason,
        **vars(known),
        "results": [describe(result) if isinstance(result, kvdb.Error) else result for result in known.results],
    }


def encode(result: Any) -> Any:
    if isinstance(result, bytes):
        return base64.b64encode(result).decode()
    return {
        name: field
        for name, field in dataclasses.asdict(result).items()
        if name not in ("size", "siblings", "author_name", "time", "batch_end")
    }


async def main() -> None:
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        request = json.loads(line)
        try:
            on = objects[request["on"]] if "on" in request else None
            response = {"ok": await execute(request["op"], on, arguments(request))}
        except (kvdb.Error, ValueError) as error:
            response = {"error": describe(error)}
        print(json.dumps(response, default=encode), flush=True)


logging.basicConfig()
asyncio.run(main())
