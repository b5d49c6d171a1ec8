"""Frees a lock that no caller owns any more, even if that is only possible after an outage."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from time import monotonic

from ._errors import Error
from ._transport import Transport, backoff

# Limits each attempt, and the caller's wait. Long enough to leave a frozen member.
CLEANUP_TIME = 3
# After this, a server may no longer know the request id of the put.
MAX_CLEANUP_TIME = 3600


async def clean_up(transport: Transport, free: Callable[[], Awaitable[object]], give_up: float = -math.inf) -> bool:
    """Repeats `free` in the background until it has a result, and returns whether the lock is certain to be freed.

    The caller waits for `CLEANUP_TIME`, or until `give_up` if that is later, because a program may exit right afterwards.
    """
    is_freed = False

    async def repeat() -> None:
        nonlocal is_freed
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_CLEANUP_TIME):
                for failures, pause in enumerate(backoff(0.02, 1)):
                    async with transport.cleanup_slots if failures else nullcontext():
                        if (result := await attempt(free)) is not None:
                            is_freed = result
                            return
                        await asyncio.sleep(pause)

    task = transport.spawn(repeat())
    try:
        await asyncio.wait([task], timeout=min(max(CLEANUP_TIME, give_up - monotonic()), MAX_CLEANUP_TIME))
    except asyncio.CancelledError:
        await asyncio.wait([task], timeout=CLEANUP_TIME)
        raise
    return is_freed


async def attempt(free: Callable[[], Awaitable[object]]) -> bool | None:
    """Returns None if another attempt may succeed."""
    try:
        async with asyncio.timeout(CLEANUP_TIME):
            await free()
    except TimeoutError:
        return None
    except Error as error:
        return None if error.retry else error.code == "condition_failed"
    return True
