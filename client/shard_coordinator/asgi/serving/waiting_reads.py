"""Holds a read before its handler gets the key, during a write for which someone else waits.

Its response would have to wait for that write anyway. But a GET may change its key, as a poll does
that takes an item. If its client gave up after the handler had run, or got 503, the item would be
lost. A read that has not begun can be refused without harm.
"""

import asyncio
from typing import Final

from shard_coordinator.asgi.base.messages import Client, Scope
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.stored.deadlines import Waiter

CLIENT_LEFT: Final = TimeoutError()
_LATE_S: Final = 0.5  # most writes are quick, and watching a client costs as much as a request


async def wait_before_read(
    scope: Scope, client: Client | None, written: Waiter
) -> Exception | None:
    """Return the waiter's result, or `CLIENT_LEFT`."""
    watch: asyncio.Task[None] | None = None

    def become_late() -> None:
        nonlocal watch
        if (release_slot := record_of(scope).release_slot) is not None:
            release_slot()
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
