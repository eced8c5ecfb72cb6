"""Frees the slot of a request that waits for a save, and ends the wait if its client leaves."""

import asyncio
from typing import Final

from shard_coordinator.asgi.base.messages import Client, Scope
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.request_keys import RequestKeys

CLIENT_LEFT: Final = TimeoutError()
_LATE_S: Final = 0.5  # most writes are quick, and watching a client costs as much as a request
_STREAM_SLOT_S: Final = 1.0  # a waiting stream keeps its slot until the unsaved change is so old


async def wait_with_client(
    scope: Scope, client: Client | None, written: Waiter
) -> Exception | None:
    """Return the waiter's result, or `CLIENT_LEFT`."""
    watch: asyncio.Task[None] | None = None

    def become_late() -> None:
        nonlocal watch
        if (release := record_of(scope).release_slot) is not None:
            release()
        if client is not None:
            watch = asyncio.create_task(_give_up_with(client, written))

    timer = asyncio.get_running_loop().call_later(_LATE_S, become_late)
    try:
        return await written
    finally:
        timer.cancel()
        if watch is not None:
            watch.cancel()


async def _give_up_with(client: Client, written: Waiter) -> None:
    if await client.client_left() and not written.done():
        written.set_result(CLIENT_LEFT)


def release_slot(scope: Scope, keys: RequestKeys, *, is_end: bool) -> asyncio.TimerHandle | None:
    """Free a waiting response's slot, or a slow database would leave none for other keys.

    A stream still has its work to do, which the slots limit. So it gets a timer instead.
    """
    if (release := record_of(scope).release_slot) is None:
        return None
    if is_end:
        release()
        return None
    return asyncio.get_running_loop().call_later(_STREAM_SLOT_S - keys.unsaved_s(), release)
