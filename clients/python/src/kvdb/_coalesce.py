"""Concurrent attempts share requests, as small segments do under Nagle's algorithm.

Retries stay with each call. An attempt never joins a request that is in flight, so coalescing does not weaken consistency.
"""

import asyncio
import base64
import copy
import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Literal, NamedTuple, TypeVar

from ._errors import Error, from_problem
from ._model import decode_entry, decode_written
from ._server import Headers, Response, Server
from ._transport import JSON, Call, ServerChanged, Transport

T = TypeVar("T")
# Conditional writes can wait seconds for their decider, and must not delay other writes.
Kind = Literal["get", "write", "conditional"]

# With this many requests in flight, a lane forms a group. A second hides the round trip; more would make groups smaller.
BUSY_REQUESTS = 2
# A full group leaves at once, so that client and server work at the same time. It fits nginx's default limit.
FULL_GROUP_ITEMS = 32
FULL_GROUP_BYTES = 192 << 10
# A larger value gains nothing from sharing a request, and would delay the others.
MAX_ITEM_BYTES = 24 << 10
# Bounds the delay that slow requests cause later calls.
MAX_GROUP_WAIT = 0.02
# A response waits for its slowest item, such as one whose partition has no quorum. A slow request therefore suspends
# coalescing.
SLOW_REQUEST = 1.0
SUSPEND_FOR = 10.0
# All other parameters apply to a whole request.
ITEM_PARAMS = frozenset(["key", "request", "ttl_ms", "seen"])


class Unsent:
    """The result of an attempt that had no effect, and needs its own request."""


class LaneId(NamedTuple):
    """What the items of a request have in common."""

    server: Server
    kind: Kind
    params: frozenset[tuple[str, str | int]]


@dataclass
class Group:
    """The attempts that share a request. They are encoded only once it has a slot."""

    timer: asyncio.TimerHandle
    calls: dict[asyncio.Future[Any], Call] = field(default_factory=dict)
    """Those whose callers still wait."""
    size: int = 0
    task: asyncio.Task[None] | None = None


@dataclass
class Lane:
    """Exists only while it has a request in flight."""

    id: LaneId
    requests: int = 0
    forming: Group | None = None


def item_size(call: Call) -> int:
    return len(f"{call.params['key']}{call.params.get('seen') or ''}".encode()) + len(call.body or b"")


def encode_write(call: Call) -> dict[str, Any]:
    op: dict[str, Any] = {call.method.lower(): str(call.params["key"])}
    if call.body is not None:
        op.update(value=base64.b64encode(call.body).decode(), encoding="base64", ttl_ms=call.params["ttl_ms"])
    if "if-none-match" in call.headers:
        op["if_absent"] = True
    if "if-match" in call.headers:
        op["if_match"] = call.headers["if-match"].strip('"')
    if (seen := call.params["seen"]) is not None:
        op["seen"] = str(seen).split(",") if seen else []
    return {"op": op, "request": call.params["request"]}


def decode_result(call: Call, result: Any) -> object:
    if "error" in result:
        return from_problem(result["error"])
    if call.is_change:
        return decode_written(result["written"])
    return None if "absent" in result else decode_entry(str(call.params["key"]), result["found"])


class Coalescer:
    """Combines the gets, puts and deletes of one client."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._lanes: dict[LaneId, Lane] = {}
        self._suspended_until: dict[tuple[Server, Kind], float] = {}

    async def fetch(self, call: Call, parse: Callable[[Headers, bytes], T]) -> T:
        """As `Transport.fetch`. After a shared request, `decode_result` takes the place of `parse`."""
        has_item_form = call.route == "keys" and call.method not in ("HEAD", "PATCH") and "keep_ttl" not in call.params
        # The time limit of `max_delay` applies to a whole request.
        is_timed = call.is_change and self._transport.max_delay is not None
        if not has_item_form or is_timed or (size := item_size(call)) > MAX_ITEM_BYTES:
            return await self._transport.fetch(call, parse)
        kind: Kind = "conditional" if call.has_precondition else "write" if call.is_change else "get"
        params = frozenset((name, it) for name, it in call.params.items() if name not in ITEM_PARAMS and it is not None)

        async def attempt(server: Server, call: Call) -> T:
            lane_id = LaneId(server, kind, params)
            # A retry's age applies to a whole request too.
            if "kvdb-retry-age-ms" not in call.headers and self._is_busy(lane_id):
                result: T | Error | Unsent = await self._join(self._lanes[lane_id], call, size)
                if isinstance(result, Error):
                    raise result
                if not isinstance(result, Unsent):
                    return result
            return await self._send_alone(lane_id, call, parse)

        return await self._transport.send_with(call, attempt, takes_slot=False)

    def _is_busy(self, lane_id: LaneId) -> bool:
        if (lane := self._lanes.get(lane_id)) is None or lane.requests < BUSY_REQUESTS:
            return False
        return monotonic() >= self._suspended_until.get((lane_id.server, lane_id.kind), -math.inf)

    def _suspend(self, lane_id: LaneId) -> None:
        self._suspended_until[lane_id.server, lane_id.kind] = monotonic() + SUSPEND_FOR

    async def _send_alone(self, lane_id: LaneId, call: Call, parse: Callable[[Headers, bytes], T]) -> T:
        async def read(response: Response) -> T:
            return parse(response.headers, await response.read_body())

        lane, started = self._lanes.setdefault(lane_id, Lane(lane_id)), math.inf
        lane.requests += 1
        try:
            async with self._transport.slots:
                if lane_id.server is not self._transport.server:
                    raise ServerChanged
                started = monotonic()
                return await self._transport.attempt(lane_id.server, call, read)
        finally:
            if monotonic() - started >= SLOW_REQUEST:
                self._suspend(lane_id)
            self._finish(lane)

    async def _join(self, lane: Lane, call: Call, size: int) -> Any:
        loop = asyncio.get_running_loop()
        group = lane.forming = lane.forming or Group(loop.call_later(MAX_GROUP_WAIT, self._flush, lane))
        reply = loop.create_future()
        group.calls[reply] = call
        group.size += size
        if len(group.calls) == FULL_GROUP_ITEMS or group.size >= FULL_GROUP_BYTES:
            self._flush(lane)
        try:
            return await reply
        finally:
            del group.calls[reply]
            # The request ends with its last caller.
            if group.task and not group.calls:
                group.task.cancel()

    def _finish(self, lane: Lane) -> None:
        lane.requests -= 1
        if lane.requests < BUSY_REQUESTS:
            self._flush(lane)
        if not lane.requests:
            del self._lanes[lane.id]

    def _flush(self, lane: Lane) -> None:
        """Sends the forming group in its own task, which no single caller can cancel."""
        if (group := lane.forming) is None:
            return

        # Runs even if the task never starts, and after the callers' next calls have joined the next group.
        def finish(_: object) -> None:
            for reply in group.calls:
                if not reply.done():
                    reply.set_result(Unsent())
            self._finish(lane)

        lane.forming = None
        group.timer.cancel()
        if not all(reply.done() for reply in group.calls):
            lane.requests += 1
            group.task = self._transport.spawn(self._send_group(lane.id, group))
            group.task.add_done_callback(finish)

    async def _send_group(self, lane_id: LaneId, group: Group) -> None:
        async with self._transport.slots:
            calls = {reply: call for reply, call in group.calls.items() if not reply.done()}
            if not calls or lane_id.server is not self._transport.server:
                return
            slow = asyncio.get_running_loop().call_later(SLOW_REQUEST, self._suspend, lane_id)
            results: list[object] = []
            try:
                results = await self._exchange(lane_id, list(calls.values()))
            except Error as error:
                # An older server, a proxy's rule or one unreadable key need not fail every call.
                has_response = not isinstance(error.__cause__, OSError)
                if not (has_response and (lane_id.kind == "get" or error.outcome == "not_written")):
                    for _ in calls:
                        results.append(own := copy.copy(error))
                        own.__cause__ = error.__cause__
                self._suspend(lane_id)
            except BaseException as error:
                cause = "the client is closed" if isinstance(error, asyncio.CancelledError) else repr(error)
                results = [Error(cause, None, "maybe_written") for _ in calls]
                self._suspend(lane_id)
                raise
            finally:
                slow.cancel()
                for reply, result in zip(calls, results, strict=False):
                    if not reply.done():
                        reply.set_result(result)

    async def _exchange(self, lane_id: LaneId, calls: list[Call]) -> list[object]:
        """Large values end the results of gets early."""
        server, kind, params = lane_id

        async def read(response: Response) -> list[object]:
            results = json.loads(body := await response.read_body())["results"]
            if len(body) > len(results) * MAX_ITEM_BYTES:
                self._suspend(lane_id)
            if kind == "write":
                holders = (result["written"].get("served_by") for result in results if "error" not in result)
                self._transport.observe(server, next(filter(None, holders), None))
            return [decode_result(call, result) for call, result in zip(calls, results, strict=kind != "get")]

        if kind == "get":
            route, body = "get-many", json.dumps({"keys": [str(call.params["key"]) for call in calls]})
        else:
            route, body = "write-many", json.dumps({"writes": [encode_write(call) for call in calls]})
        return await self._transport.attempt(server, Call("POST", route, dict(params), JSON, body.encode()), read)
