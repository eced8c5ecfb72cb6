"""Tells `LocalCluster` how much time it can skip in a program with messages."""

import asyncio
import contextlib
import math
from collections.abc import Iterable
from typing import Final

from shard_coordinator.executor.calls.courier import Courier
from shard_coordinator.executor.executor import Executor

_STEP_S: Final = 0.01


def couriers_of(executors: Iterable[Executor]) -> list[Courier]:
    """Return those of the executors that serve methods with `once`."""
    participants = (one._components.runner.participants for one in executors)  # noqa: SLF001 - part of the kit
    return [one for some in participants for one in some if isinstance(one, Courier)]


async def next_timer_ms(couriers: Iterable[Courier]) -> float:
    """Return the Unix time at which the next message becomes due, or infinity."""
    return min([await one.mailbox.next_due_ms() or math.inf for one in couriers], default=math.inf)


async def quiet_until_ms(couriers: list[Courier]) -> float:
    """Begin to deliver what is due. Return `next_timer_ms`, or 0 until all of that has ended."""
    with contextlib.suppress(Exception):  # an outage, which the executors report
        at_ms = await next_timer_ms(couriers)
        # A delivery can end during the polls, and send a message that they have missed.
        was_idle = all(courier.is_idle for courier in couriers)
        has_found = any([await courier.poll() for courier in couriers])
        if was_idle and not has_found and all(courier.is_idle for courier in couriers):
            return at_ms
    return 0


async def deliver_due(couriers: list[Courier], within_s: float) -> None:
    """Deliver the messages that are due, and those that they send, for up to `within_s`."""
    loop, step_s = asyncio.get_running_loop(), _STEP_S
    ends_at = loop.time() + within_s
    while not await quiet_until_ms(couriers) and loop.time() < ends_at:
        await asyncio.sleep(step_s)
        step_s = min(2 * step_s, 1.0)
