"""The writes that an edge replica or a standalone peer has yet to send."""

import json

from ._errors import Error
from ._groups import Groups
from ._model import Backlog, Duration, seconds
from ._server import Headers
from ._transport import Call, Params


def parse_backlog(_: Headers, body: bytes) -> Backlog:
    fields = json.loads(body)
    return Backlog(
        fields["unsent_writes"], fields["offline_seconds"], fields["excluded_writes"], fields.get("dropped_values", 0)
    )


class Backlogs(Groups):
    """The calls of `AsyncClient` that concern its server's unsent writes."""

    async def backlog(self) -> Backlog:
        """Reports what the server, an edge replica, has yet to send in all its databases."""
        return await self._ask_replica("/v1/replica", {})

    async def wait_sent(self, timeout: Duration) -> Backlog:  # noqa: ASYNC109 (the server applies it)
        """Waits until the fleet has confirmed all earlier writes of the server, an edge replica.

        On a standalone peer, it waits until other writers have this database's earlier writes, and returns an empty backlog.

        Raises an `Error` with the code `not_held` after the timeout, which can be up to 60 s.
        """
        params = {"timeout_ms": round(seconds("timeout", timeout, 0, 60) * 1000)}
        try:
            return await self._ask_replica("/v1/replica/wait", params)
        except Error as error:
            # A token for one database may ask only about its group.
            if error.code not in ("no_fleet", "forbidden") or not await self._wait_for_group(params):
                raise
        return Backlog(0, None, {})

    async def _wait_for_group(self, params: Params) -> bool:
        """Returns False if the server is not a standalone peer."""
        try:
            call = Call("GET", "wait", {"sent": True, **params}, urgent=True, repeat="never")
            await self._transport.fetch(call, lambda _, body: json.loads(body)["covered"])
        except Error as error:
            if error.code == "no_network":
                return False
            raise error from error.__cause__
        return True

    async def _ask_replica(self, route: str, params: Params) -> Backlog:
        if len(self._transport.servers) > 1:
            raise ValueError("each node has its own backlog; use a client with one server")
        return await self._transport.fetch(Call("GET", route, params, urgent=True, repeat="never"), parse_backlog)
