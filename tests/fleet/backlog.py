"""Scenarios for the ordinary fleet in which tenants must move although they always have jobs.

Every scenario also requires that no job is cut or done twice.
"""

import asyncio
from typing import Final

from tests.fleet.harness import SHARDS_PER_EXECUTOR, WARM_UP_S, Scenario, SimulatedFleet


async def backlog_drain(fleet: SimulatedFleet) -> None:
    """The executor with the most tenants that have a backlog is drained."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=4))
    with_backlog = fleet.workload.backlog_tenants
    process = max(
        fleet.serving_executors, key=lambda one: len(with_backlog.intersection(one.running_shards))
    )
    fleet.mark_event(f"{process.name} is drained")
    await fleet.drain(process)
    await fleet.sleep_until(after_event_s=25)  # the longest job takes 20 s
    fleet.require_at_most("tenants left", len(process.running_shards), limit=0)


async def backlog_scale_out(fleet: SimulatedFleet) -> None:
    """2 executors become 4, while every tenant that works has a backlog."""
    size, workload = fleet.requested_size(default=4), fleet.workload
    await fleet.declare_shards(SHARDS_PER_EXECUTOR * size, total_load=0.9 * (size // 2))
    failing = workload.revoked_tenants | workload.reconnecting_tenants
    workload.backlog_tenants.update(workload.demand_by_shard.keys() - failing)
    fleet.launch_executors(size // 2)
    await asyncio.sleep(WARM_UP_S)
    fleet.mark_event("scale-out")
    fleet.launch_executors(size - size // 2)
    await fleet.require_balanced(after_event_s=180, and_for_s=0)


BACKLOG_SCENARIOS: Final[tuple[Scenario, ...]] = (backlog_drain, backlog_scale_out)
