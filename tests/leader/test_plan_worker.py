"""`PlanWorker` serves expensive balance queries without blocking the event loop.

For a large namespace, callers share one computation of the balance status, which is then cached.
`status.bound` is the lowest imbalance that any placement could have. Each computation creates a new
such object, so its identity shows whether a result was reused.

`LargeNamespace` has the replicated `state` of three executors with many shards, its `namespace`,
and the leader's `soft` state, in which their loads are reported. `balance_status` computes the same
status directly, for comparison. In a status, `in_flight` counts handoffs, and `skipped` is why
balancing does not run.
"""

import asyncio
import sys
from dataclasses import dataclass

import pytest

from coordinator.core import commands
from coordinator.leader.plan_worker import (
    CACHE_TTL_S,
    SWITCH_INTERVAL_S,
    UNCACHED_SHARDS_MAX,
    PlanWorker,
)
from tests.core.builders import apply_ok, start_handoff
from tests.core.command_builders import AT_MS, NS
from tests.core.controller.large_namespace import PASS_AT, LargeNamespace
from tests.core.controller_world import balance_status


@dataclass
class Clock:
    """A clock set by the test."""

    now: float = PASS_AT  # just after the loads were reported

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return AT_MS


async def test_concurrent_callers_share_one_computation_without_blocking() -> None:
    large, clock = LargeNamespace(), Clock()
    assert len(large.namespace.shards) > UNCACHED_SHARDS_MAX
    worker = PlanWorker(clock)
    loop_iterations = 0

    async def count_loop_iterations() -> None:
        nonlocal loop_iterations
        while True:
            loop_iterations += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(count_loop_iterations())
    tasks = [worker.balance_status(large.namespace, large.soft, AT_MS) for _ in range(3)]
    first, second, third = await asyncio.gather(*tasks)
    task.cancel()
    assert loop_iterations > 2  # other tasks ran during the computation
    assert first == second == third == balance_status(large.namespace, large.soft, clock.now, AT_MS)
    assert first.bound is second.bound


async def test_status_is_cached_briefly_unless_something_changed() -> None:
    large, clock = LargeNamespace(), Clock()
    worker = PlanWorker(clock)
    first = await worker.balance_status(large.namespace, large.soft, AT_MS)
    clock.now += CACHE_TTL_S / 2
    assert (await worker.balance_status(large.namespace, large.soft, AT_MS)).bound is first.bound
    clock.now += CACHE_TTL_S
    expired = await worker.balance_status(large.namespace, large.soft, AT_MS)
    assert expired.bound is not first.bound
    # A new handoff must show although the cache is fresh.
    start_handoff(large.state, "1", target="e2")
    changed = await worker.balance_status(large.namespace, large.soft, AT_MS)
    assert changed.in_flight == 1


async def test_pausing_the_balancer_during_the_computation_shows_in_the_returned_status() -> None:
    large, clock = LargeNamespace(), Clock()
    worker = PlanWorker(clock)
    task = asyncio.create_task(worker.balance_status(large.namespace, large.soft, AT_MS))
    await asyncio.sleep(0)
    apply_ok(large.state, commands.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    assert (await task).skipped == "paused"


async def test_the_thread_switch_interval_is_short_during_a_calculation_and_then_restored() -> None:
    """While a thread computes, a short GIL switch interval keeps the event loop responsive."""
    worker = PlanWorker(Clock())
    usual_s = sys.getswitchinterval()
    assert await worker.run_in_thread(sys.getswitchinterval) == pytest.approx(SWITCH_INTERVAL_S)
    assert sys.getswitchinterval() == usual_s
    with pytest.raises(ZeroDivisionError):
        await worker.run_in_thread(lambda: 1 / 0)
    assert sys.getswitchinterval() == usual_s
