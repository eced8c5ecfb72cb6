"""Generates load in a closed loop: each client sends its next request when the last completes."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence

Send = Callable[[int], Awaitable[None]]
"""Sends one client's request with this number, and raises if it fails."""


async def run_clients(clients: Sequence[Send], seconds: float) -> list[float]:
    """Run all clients at once. Return the latency of every request in seconds, ascending."""
    latencies: list[float] = []
    ends_at = time.monotonic() + seconds

    async def repeat(send: Send, first_number: int) -> None:
        for number in itertools.count(first_number):
            sent_at = time.monotonic()
            if sent_at > ends_at:
                return
            await send(number)
            latencies.append(time.monotonic() - sent_at)

    async with asyncio.TaskGroup() as tasks:
        # Clients start at different numbers, so that they do not all send the same request.
        for first_number, send in enumerate(clients):
            tasks.create_task(repeat(send, first_number))
    return sorted(latencies)
