"""Tells `LocalCluster` how much time it can skip in a program with messages."""

import contextlib
import math
from collections.abc import Iterable

from shard_coordinator.executor.calls.courier import Courier
from shard_coordinator.executor.executor import Executor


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
        for courier in couriers:
            await courier.poll()
        if all(courier.is_idle for courier in couriers):
            return at_ms
    return 0
