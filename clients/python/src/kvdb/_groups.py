"""Tickets, subscriptions and subscribers of a standalone peer."""

import asyncio
import json
import math
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields
from time import monotonic
from typing import Any
from urllib.parse import quote

from ._errors import Error, MaybeWritten, name_options
from ._model import Duration, seconds, ttl_ms
from ._transport import JSON, Call, Params, Transport

MIN_CONFIRM_TIME = 1.0  # Lets a call with a timeout of 0 succeed.
OBSTACLE_GRACE = 2.0  # A writer that connects just after a reader removes most obstacles.
POLL_INTERVAL = 0.1
TICKET_PREFIX = "kvdbticket"
NO_TICKET = f"the text is no ticket, which starts with {TICKET_PREFIX}, so it was taken as the name of a database"


class Ticket(str):
    """The secret text of a ticket.

    Attributes:
        reach: Says from where the ticket works, for the user who passes it on. For example: "the ticket works only on this
            network, at 192.168.1.5, while this node is running". Advice may follow on a second line. It is empty if the
            ticket needs no connection, or the server is too old to say.
    """

    reach: str = ""


@dataclass(frozen=True, slots=True)
class IssuedTicket:
    """A ticket without its secret. `right` is `write` or `read`, and `expires_ms` is in Unix ms.

    `uses_left` counts the further nodes that it admits. It is None for a ticket of release 0.8.0 or earlier, which admits any
    number.
    """

    id: str
    right: str
    expires_ms: int
    uses_left: int | None = None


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
        admitted_by: The peer id of the writer that last admitted the node or raised its right; None for the founder.
        unaware: The node may write, and is not known to have heard of every removal and restriction.
    """

    peer_id: str
    name: str | None
    right: str
    state: str
    link: str
    lacks_blocks: int | None
    admitted_by: str | None = None
    unaware: bool = False


@dataclass(frozen=True, slots=True)
class RemainingAccess:
    """What the removal or restriction of the node `peer_id` leaves open.

    `admitted` are the peer ids of the subscribers that it has admitted, directly or through one of them. `databases` are the
    others that the server still shares with it.
    """

    peer_id: str
    admitted: Sequence[str]
    databases: Sequence[str]


@dataclass(frozen=True, slots=True)
class Subscription:
    """The server's subscription to a database. `right` and `state` are as in `Subscriber`.

    `missing_blocks` are those that it has yet to fetch, and `unsent_blocks` those that the group would lose with its copy.
    `obstacle` says why it cannot catch up until a user acts. `owner` is the peer id of the only node that may change the
    group or purge, if there is one. Only the result of a removal or restriction has `remaining_access`.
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
    owner: str | None = None
    remaining_access: RemainingAccess | None = None


def decode_subscription(document: Any) -> Subscription:
    def known(kind: type[RemainingAccess | Subscriber | Subscription], record: Any) -> dict[str, Any]:
        return {it.name: record[it.name] for it in fields(kind) if it.name in record or it.default is MISSING}

    values = known(Subscription, document)
    if "remaining_access" in values:
        values["remaining_access"] = RemainingAccess(**known(RemainingAccess, values["remaining_access"]))
    values["subscribers"] = [Subscriber(**known(Subscriber, it)) for it in values["subscribers"]]
    return Subscription(**values)


def given(**flags: bool) -> dict[str, bool]:
    """The flags that are set. A server of an earlier release refuses the others, even if they are false."""
    return {name: True for name, is_set in flags.items() if is_set}


class Groups:
    """The calls of `AsyncClient` that concern its server as a standalone peer."""

    _transport: Transport

    async def share(
        self,
        *,
        read_only: bool = False,
        ttl: Duration | None = None,
        uses: int | None = None,
        leave_peers: bool = False,
        peer: str | None = None,
        owned: bool = False,
        new_group: bool = False,
    ) -> Ticket:
        """Returns a secret ticket, with which one node, or `uses` nodes, can subscribe to this database within `ttl`, or a day.

        The server must be reachable when the ticket is used. The ticket is a `str`, and its attribute `reach` says from which
        networks it works.

        With `peer`, the node of that peer id is admitted at once, and the ticket is only for it and needs no connection. With
        an address before the id, as in `/ip4/203.0.113.7/tcp/7071/p2p/ID`, the server dials the node there from now on.
        If the database syncs with peers that have no ticket, sharing ends that, which `leave_peers` must confirm.

        The server that first shares a database owns its group: only it admits, restricts, removes and purges. So `owned` has
        no effect. With `new_group`, the server leaves its group and founds a new one from its copy, also as a reader or a
        removed node.
        """
        request: dict[str, object] = {"read_only": read_only, "ttl_ms": ttl_ms(ttl), "leave_peers": leave_peers}
        request |= given(owned=owned, new_group=new_group)
        if uses is not None:
            request["uses"] = uses
        if peer is not None:
            request["peer_id"] = peer
        shared = await self._ask_peer("POST", "/v1/tickets", body={"database": self._transport.database, **request})
        ticket = Ticket(shared["ticket"])
        ticket.reach = "\n".join(shared.get("notes", []))
        return ticket

    async def tickets(self) -> Sequence[IssuedTicket]:
        """Lists the valid tickets that the server has issued for this database, oldest first."""
        listed = await self._ask_peer("GET", "tickets")
        return [IssuedTicket(it["id"], it["right"], it["expires_ms"], it.get("uses_left")) for it in listed["tickets"]]

    async def revoke_ticket(self, ticket_or_id: str) -> Subscription:
        """Revokes a ticket by its text or its id. The nodes that it has admitted stay."""
        return decode_subscription(await self._ask_peer("POST", "revoke-ticket", body={"ticket_or_id": ticket_or_id}))

    async def subscribe(
        self,
        ticket: str | None = None,
        *,
        merge: bool = False,
        leave_group: bool = False,
        set_aside: bool = False,
        timeout: Duration | None = None,  # noqa: ASYNC109 (the blocking client has no other way)
    ) -> Subscription:
        """Subscribes to a ticket's database, or resumes this one after `pause` or `unsubscribe`, and waits to catch up.

        A text that is no ticket is taken as the name of a database. The client keeps using its own database; the result
        names the ticket's. With `merge`, the server's own values under that name become the group's. A ticket for the
        database `default` always needs `merge`, unless the server already shares that.

        After `timeout`, or at an obstacle, the call raises an `Error`
        with the code `not_caught_up`, and the download continues. If the server already has the ticket's database and
        reaches no subscriber, the call returns with `caught_up` false.

        With `leave_group`, the server moves its copy from its present group to the ticket's. If that group lacks some of its
        writes, the call fails with the code `would_lose`, unless `merge` adds them or `set_aside` undoes them.
        """
        limit = math.inf if timeout is None else seconds("timeout", timeout, 0, math.inf)
        request = {"ticket_or_name": self._transport.database if ticket is None else ticket, "merge": merge}
        request |= given(leave_group=leave_group, set_aside=set_aside)
        give_up = monotonic() + limit
        try:
            # A timeout of 0 only skips the wait to catch up.
            async with asyncio.timeout(max(limit, MIN_CONFIRM_TIME) if 0 < limit < math.inf else None):
                response = await self._ask_peer("POST", "/v1/subscriptions", body=request)
        except TimeoutError:
            is_name = ticket is not None and TICKET_PREFIX not in ticket
            advice = NO_TICKET if is_name else "check that a writer is reachable"
            message = f"not subscribed within {limit} s, but that may still succeed; {advice}"
            raise MaybeWritten(message, None, "maybe_written", True) from None
        status = decode_subscription(response)
        return status if response.get("offline") else await self._catch_up(status, give_up)

    async def _catch_up(self, status: Subscription, give_up: float) -> Subscription:
        name = status.database
        unblocked = monotonic()
        while True:
            if status.right == "removed":
                advice = "get a new ticket, or found a new group with `share(new_group=True)`"
                removed = Error(f"this node was removed from the group of {name}; {advice}", "forbidden")
                removed.reason = "removed"
                raise removed
            if status.state in ("paused", "left"):
                raise Error(f"{name} was paused or unsubscribed before it had caught up; resume it with subscribe()")
            if status.caught_up and await self._is_confirmed(name, give_up - monotonic()):
                return status
            if status.obstacle is None:
                unblocked = monotonic()
            elif monotonic() >= unblocked + OBSTACLE_GRACE:
                raise Error(f"{name} has not caught up: {name_options(status.obstacle)}", "not_caught_up", retry=True)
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
        """Removes the server's copy.

        Unless forced, it fails with the code `would_lose` if no connected writer has all its writes, or the server is the owner.
        """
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
