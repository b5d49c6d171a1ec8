"""Tickets, subscriptions and subscribers of a standalone peer."""

import asyncio
import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from time import monotonic
from typing import Any
from urllib.parse import quote

from ._errors import Error, MaybeWritten
from ._model import Duration, seconds, ttl_ms
from ._transport import JSON, Call, Params, Transport

MIN_CONFIRM_TIME = 1.0  # Lets a call with a timeout of 0 succeed.
OBSTACLE_GRACE = 2.0  # A writer that connects just after a reader removes most obstacles.
POLL_INTERVAL = 0.1


@dataclass(frozen=True, slots=True)
class IssuedTicket:
    """A ticket without its secret. `right` is `write` or `read`, and `expires_ms` is in Unix ms."""

    id: str
    right: str
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Subscriber:
    """A node of a database's group.

    Attributes:
        name: What the node calls itself. It need not be unique.
        right: `write`, `read` or `removed`.
        state: `active`, `paused`, `left` or `unavailable`, as the node last said.
        link: `local` for the server itself, `offline`, or `connected`. A connected node with another list of
            subscribers is `differs`, or `refuses` if it does not accept the server.
        lacks_blocks: The server's blocks that the node has not acknowledged, or None if the two have not synced.
    """

    peer_id: str
    name: str | None
    right: str
    state: str
    link: str
    lacks_blocks: int | None


@dataclass(frozen=True, slots=True)
class Subscription:
    """The server's subscription to a database. `right` and `state` are as in `Subscriber`.

    `missing_blocks` are those that it has yet to fetch, and `unsent_blocks` those that the group would lose with its copy.
    `obstacle` says why it cannot catch up until a user acts.
    """

    database: str
    has_tickets: bool
    right: str
    state: str
    caught_up: bool
    missing_blocks: int
    unsent_blocks: int
    subscribers: Sequence[Subscriber]
    obstacle: str | None = None


def decode_subscription(document: Any) -> Subscription:
    def known(kind: type[Subscriber | Subscription], record: Any) -> dict[str, Any]:
        return {field.name: record[field.name] for field in fields(kind)}

    values = known(Subscription, {"obstacle": None, **document})
    values["subscribers"] = [Subscriber(**known(Subscriber, it)) for it in values["subscribers"]]
    return Subscription(**values)


class Groups:
    """The calls of `AsyncClient` that concern its server as a standalone peer."""

    _transport: Transport

    async def share(
        self,
        *,
        read_only: bool = False,
        ttl: Duration | None = None,
        leave_peers: bool = False,
        peer: str | None = None,
    ) -> str:
        """Returns a secret ticket, with which any number of nodes can subscribe to this database for `ttl`, or a day.

        The server, or another writer that the ticket names, must be reachable when it is used. With `peer`, the node of that
        peer id is admitted at once, and the ticket is only for it and needs no connection. If the database syncs with peers
        that have no ticket, sharing ends that, which `leave_peers` must confirm.
        """
        request: dict[str, object] = {"read_only": read_only, "ttl_ms": ttl_ms(ttl), "leave_peers": leave_peers}
        if peer is not None:
            request["peer_id"] = peer
        shared = await self._ask_peer("POST", "/v1/tickets", body={"database": self._transport.database, **request})
        return str(shared["ticket"])

    async def tickets(self) -> Sequence[IssuedTicket]:
        """Lists the valid tickets that the server has issued for this database, oldest first."""
        listed = await self._ask_peer("GET", "tickets")
        return [IssuedTicket(it["id"], it["right"], it["expires_ms"]) for it in listed["tickets"]]

    async def revoke_ticket(self, ticket_or_id: str) -> Subscription:
        """Revokes any writer's ticket by its text, or one of the server's by its id. The nodes that it has admitted stay."""
        return decode_subscription(await self._ask_peer("POST", "revoke-ticket", body={"ticket_or_id": ticket_or_id}))

    async def subscribe(
        self,
        ticket: str | None = None,
        *,
        merge: bool = False,
        timeout: Duration | None = None,  # noqa: ASYNC109 (the blocking client has no other way)
    ) -> Subscription:
        """Subscribes to a ticket's database, or resumes this one after `pause` or `unsubscribe`, and waits to catch up.

        The client keeps using its own database, so create it with the name of the ticket's. With `merge`, the server's own
        values under that name become the group's. After `timeout`, or at an obstacle, the call raises an `Error`
        with the code `not_caught_up`, and the download continues. If the server already has the ticket's database and
        reaches no subscriber, the call returns with `caught_up` false.
        """
        limit = math.inf if timeout is None else seconds("timeout", timeout, 0, math.inf)
        request = {"ticket_or_name": self._transport.database if ticket is None else ticket, "merge": merge}
        give_up = monotonic() + limit
        try:
            # A timeout of 0 only skips the wait to catch up.
            async with asyncio.timeout(max(limit, MIN_CONFIRM_TIME) if 0 < limit < math.inf else None):
                response = await self._ask_peer("POST", "/v1/subscriptions", body=request)
        except TimeoutError:
            message = f"not subscribed within {limit} s, but that may still succeed; check that a writer is reachable"
            raise MaybeWritten(message, None, "maybe_written", True) from None
        status = decode_subscription(response)
        if response.get("offline"):
            return status
        name = status.database
        unblocked = monotonic()
        while True:
            if status.right == "removed":
                raise Error(f"this node was removed from the group of {name}; get a new ticket", "forbidden")
            if status.state in ("paused", "left"):
                raise Error(f"{name} was paused or unsubscribed before it had caught up")
            if status.caught_up and await self._is_confirmed(name, give_up - monotonic()):
                return status
            if status.obstacle is None:
                unblocked = monotonic()
            elif monotonic() >= unblocked + OBSTACLE_GRACE:
                raise Error(f"{name} has not caught up: {status.obstacle}", "not_caught_up", retry=True)
            if monotonic() >= give_up:
                connected = sum(it.link in ("connected", "differs") for it in status.subscribers)
                state = f"{status.missing_blocks} blocks to fetch, {connected} subscribers connected"
                raise Error(f"{name} has not caught up yet: {state}", "not_caught_up", retry=True)
            await asyncio.sleep(POLL_INTERVAL)
            status = decode_subscription(await self._ask_peer("GET", f"/v1/databases/{name}/subscribers"))

    async def _is_confirmed(self, name: str, time_left: float) -> bool:
        """Has the server ask its peers, because a write that has just returned at one may still be on its way."""
        try:
            async with asyncio.timeout(None if math.isinf(time_left) else max(time_left, MIN_CONFIRM_TIME)):
                status = await self._ask_peer("GET", f"/v1/databases/{name}/subscribers", {"confirmed": True})
        except TimeoutError:
            return False
        except Error as error:
            # Release 0.6.0 lacks the parameter.
            if error.code == "bad_request":
                return True
            if error.retry:
                return False
            raise
        return decode_subscription(status).caught_up

    async def pause(self) -> None:
        """Stops syncing this database until `subscribe`, also across restarts. The copy stays readable and writable."""
        await self._ask_peer("POST", "pause")

    async def unsubscribe(self, *, force: bool = False) -> None:
        """Removes the server's copy. Unless forced, it fails with the code `would_lose` if the group lacks some writes."""
        await self._ask_peer("POST", "unsubscribe", {"force": force})

    async def subscribers(self) -> Subscription:
        """Lists this database's subscribers, with the state of the server's own subscription."""
        return decode_subscription(await self._ask_peer("GET", "subscribers"))

    async def remove_subscriber(self, peer: str) -> Subscription:
        """Removes a subscriber for the whole group, and voids all earlier tickets.

        `peer` is its peer id, a unique start or end of that, or its unique name. In the result, the subscribers that have
        heard of the change have the link `connected`.
        """
        return decode_subscription(await self._ask_peer("DELETE", f"subscribers/{quote(peer, safe='')}"))

    async def make_read_only(self, peer: str) -> Subscription:
        """Makes a subscriber read-only for the whole group; otherwise like `remove_subscriber`."""
        return decode_subscription(await self._ask_peer("POST", f"subscribers/{quote(peer, safe='')}/read-only"))

    async def _ask_peer(self, method: str, route: str, params: Params | None = None, body: Any = None) -> Any:
        if len(self._transport.servers) > 1:
            raise ValueError("each peer has its own subscriptions; use a client with one server")
        effect = None if method == "GET" else "the change may have been made"
        headers, data = ({}, None) if body is None else (JSON, json.dumps(body).encode())
        call = Call(method, route, params or {}, headers, data, urgent=True, effect=effect, repeat="if_not_ready")
        return await self._transport.fetch(call, lambda _, response: json.loads(response))
