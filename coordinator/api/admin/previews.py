"""Predicts the effect of an action, for dry runs."""

import asyncio
from collections.abc import Collection
from typing import Any

from coordinator.api.admin.drain_checks import check_headroom
from coordinator.api.admin.leader_state import leader_view, run_simulation
from coordinator.api.admin.submit import PredictedEffect
from coordinator.api.dispatch.context import RequestContext
from coordinator.core.model.actions import Target
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import Scenario
from coordinator.core.planner.whatif import without_executors, without_temporary_holds
from coordinator.core.queries.headroom import headroom_without
from coordinator.core.tracking.capacity import has_known_capacities, has_known_capacity
from shard_coordinator.views import RoomView


async def preview_checked_drain(ctx: RequestContext[Any], target: Target) -> PredictedEffect:
    """Refuse a drain as its commit would, or else simulate it."""
    check_headroom(ctx, ctx.namespace_name, target)
    return await preview_drain(ctx, {executor.id for executor in ctx.namespace.covered(target)})


async def preview_drain(ctx: RequestContext[Any], drained: Collection[str]) -> PredictedEffect:
    """Simulate moving every shard off the given executors."""
    await asyncio.sleep(0)  # the request's checks have just read the whole fleet
    namespace, soft = leader_view(ctx)
    headroom = headroom_without(namespace, soft, drained, ctx.app.clock.monotonic())
    inputs = await ctx.app.plan_worker.planner_input(namespace, soft)
    before = without_temporary_holds(Scenario(inputs.executors, inputs.holdings))
    after = await run_simulation(ctx, lambda: without_executors(before, drained))
    hottest_after, hottest_executor = _find_hottest(after)
    remaining = RoomView(
        executors=headroom.executors,
        capacity=headroom.capacity,
        has_capacity=has_known_capacities(namespace, soft),
        mean_before=headroom.mean_before,
        mean_after=headroom.mean_after,
        hottest_before=_find_hottest(before)[0],
        hottest_after=hottest_after,
        hottest_executor=hottest_executor,
        mark=headroom.mark,
        pinned=headroom.pinned,
        unplaced=after.unplaced,
    )
    return PredictedEffect(shards=headroom.shards, moved_load=headroom.load, room=remaining)


async def preview_move(ctx: RequestContext[Any], target: str) -> PredictedEffect:
    """Predict the effect of moving the requested shard to an executor."""
    namespace, soft = leader_view(ctx)
    shard, executor = namespace.shards.get(ctx.key), namespace.executors.get(target)
    if shard is None or executor is None:  # For example, the target is restarting.
        return PredictedEffect(shards=1)
    fleet = build_fleet(namespace, soft, ctx.app.clock.monotonic())
    load = 0.0 if target == (shard.target or shard.executor) else soft.load_of(shard, fleet.mean)
    effect = PredictedEffect(shards=1, moved_load=load)
    if has_known_capacity(namespace, soft, target):
        effect["target_before"] = fleet.loads[target] / executor.profile.capacity
        effect["target_after"] = (fleet.loads[target] + load) / executor.profile.capacity
    return effect


async def preview_park(ctx: RequestContext[Any]) -> PredictedEffect:
    """Predict the effect of parking the requested shard."""
    namespace, soft = leader_view(ctx)
    shard = namespace.shards.get(ctx.key)
    if shard is None:
        return PredictedEffect(shards=1)
    fleet = build_fleet(namespace, soft, ctx.app.clock.monotonic())
    return PredictedEffect(shards=1, moved_load=soft.load_of(shard, fleet.mean))


def _find_hottest(scenario: Scenario) -> tuple[float, str | None]:
    """Return the highest utilisation and the executor that has it."""
    loads = scenario.holdings.by_executor
    utilisations = [
        (loads[member.name].total / member.capacity, member.name)
        for member in scenario.executors
        if member.name in loads
    ]
    return max(utilisations, key=lambda pair: pair[0], default=(0.0, None))
