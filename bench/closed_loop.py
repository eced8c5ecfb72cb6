"""Generates load in a closed loop: each client sends its next request when the last completes."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence

SendRequest = Callable[[int], Awaitable[None]]
"""One client: sends a request, and raises if it fails.

The argument grows by one with each of the client's requests, and can be used to vary them.
"""


async def run_closed_loop(clients: Sequence[SendRequest], duration_s: float) -> list[float]:
    """Run all clients at once. Return the latency of every request in seconds, ascending."""
    latencies_s: list[float] = []
    ends_at = time.monotonic() + duration_s

    async def send_until_end(send: SendRequest, first_number: int) -> None:
        for number in itertools.count(first_number):
            sent_at = time.monotonic()
            if sent_at > ends_at:
                return
            await send(number)
            latencies_s.append(time.monotonic() - sent_at)

    async with asyncio.TaskGroup() as tasks:
        # Clients start at different numbers, so that they do not all send the same request.
        for first_number, send in enumerate(clients):
            tasks.create_task(send_until_end(send, first_number))
    return sorted(latencies_s)
