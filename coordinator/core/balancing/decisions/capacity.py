"""Keeps the leader's estimate of how many executors each pool needs to stay within `high_mark`.

The metrics, the holds and the API all read this one estimate.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from itertools import chain
from math import fsum
from typing import Final

from coordinator.core.balancing.decisions.focus import find_focus
from coordinator.core.balancing.decisions.planner_input import PlannerInput, build_planner_input
from coordinator.core.balancing.decisions.quiet import water_marks
from coordinator.core.balancing.trackers.modes import LEVEL
from coordinator.core.balancing.trackers.state import CapacityEstimate
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import Incremental, PlanOptions, PlanShard, Scenario, by_pool
from coordinator.core.planner.capacity import (
    executors_for_capacity,
    executors_needed,
    is_within,
    level_for,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SIMULATED_SHARDS_MAX: Final = 5_000
"""A larger namespace is estimated from its totals. Resizing a fleet does not run in slices."""

WORK_PER_S: Final = 30_000
"""The average rate of work, which sets the time between estimates: about 1 % of a core."""

_PIN_WORK: Final = 4
"""Work (see planner/incremental.py) of reading one pinned shard's load."""


def simulation_options(
    soft: SoftState, balancer: BalancerPolicy, snapshot: PlannerInput, now: float
) -> PlanOptions:
    """The gaps, costs and marks of a policy, for a simulation that sets its own budget."""
    urgency = soft.balancer.urgency
    return PlanOptions(
        start_gap=balancer.start_gap,
        stop_gap=balancer.stop_gap,
        budget=0,
        load_cost=balancer.load_cost,
        quiet_mark=balancer.quiet_mark,
        marks=water_marks(soft, balancer),
        is_urgent=urgency.trigger is not None or urgency.has_changed(now),
        focus=find_focus(LEVEL, soft, snapshot, now),
    )


def update_capacity(namespace: NamespaceState, soft: SoftState, now: float) -> Incremental[None]:
    """Renew `soft.balancer.capacity`."""
    balancer = namespace.info.policy.balancer
    if balancer.high_mark is None:
        soft.balancer.capacity = None
        return
    needed: dict[str, int | None] = {}
    work = 0
    if len(namespace.shards) > SIMULATED_SHARDS_MAX:
        pinned = yield from _pinned_loads(namespace, soft)
        needed = _from_totals(namespace, soft, pinned, balancer.high_mark, now)
    else:
        for done in _simulate(namespace, soft, balancer.high_mark, now, needed):
            work += done
            yield done
    pause_s = max(balancer.interval_s / 2, work / WORK_PER_S)
    soft.balancer.capacity = CapacityEstimate(balancer.high_mark, needed, now + pause_s)


def _simulate(
    namespace: NamespaceState,
    soft: SoftState,
    mark: float,
    now: float,
    needed: dict[str, int | None],
) -> Incremental[None]:
    """Fill in `needed` for each pool that has shards."""
    snapshot = yield from build_planner_input(namespace, soft, now)
    options = simulation_options(soft, namespace.info.policy.balancer, snapshot, now)
    members, waiting = by_pool(snapshot.executors), waiting_shards(namespace, soft)
    pools = namespace.pools
    for pool in pools.names:
        executors = tuple(members.get(pool, ()))
        owned = {one.name: snapshot.holdings.by_executor[one.name] for one in executors}
        scenario = Scenario(
            executors,
            replace(snapshot.holdings, by_executor=owned),
            tuple(shard for shard in waiting if pools.of_key(shard.key) == pool),
        )
        if scenario.shards or scenario.waiting:
            needed[pool] = yield from executors_needed(scenario, pool, options, mark)


def waiting_shards(namespace: NamespaceState, soft: SoftState) -> tuple[PlanShard, ...]:
    """The unassigned and reserved shards, with their last known loads."""
    reserved = map(namespace.reserved, namespace.reservations)
    keys = chain(namespace.placeable, *namespace.imported.values(), *reserved)
    mean = soft.loads.mean()
    return tuple(PlanShard(key, soft.load_of(namespace.shards[key], mean)) for key in keys)


def _pinned_loads(namespace: NamespaceState, soft: SoftState) -> Incremental[dict[str, float]]:
    """The load of the shards that are pinned to each executor."""
    loads: dict[str, float] = defaultdict(float)
    mean = soft.loads.mean()
    for key in list(namespace.pinned):
        shard = namespace.shards.get(key)  # it may have changed since the last slice
        if shard is not None and shard.pin is not None:
            loads[shard.pin] += soft.load_of(shard, mean)
        yield _PIN_WORK
    return loads


def _dominant_loads(namespace: NamespaceState, soft: SoftState) -> dict[str, list[float]]:
    """The loads of the last plan's dominant shards that are not pinned, by owner."""
    plan = soft.stats.plan
    loads: dict[str, list[float]] = defaultdict(list)
    for dominant in plan.bound.dominant if plan and not soft.stats.is_by_count else ():
        shard = namespace.shards.get(dominant.key)
        if shard is not None and shard.executor is not None and shard.pin is None:
            loads[shard.executor].append(dominant.load)
    return loads


def _from_totals(
    namespace: NamespaceState, soft: SoftState, pinned: Mapping[str, float], mark: float, now: float
) -> dict[str, int | None]:
    """Allow for the tolerance of urgent moves, and correct the result by what the fleet shows."""
    fleet, plan = build_fleet(namespace, soft, now), soft.stats.plan
    level = level_for(mark, namespace.info.policy.balancer.stop_gap)
    dominant = _dominant_loads(namespace, soft)
    is_at_rest = plan is not None and not (plan.has_work or plan.held_back)
    widened = plan.least_gaps if plan else {}  # these pools may have moves left
    # With limits, the pools' statuses count the shards that have no owner.
    absent = 0 if namespace.has_limits else namespace.unassigned_count + namespace.reserved_count
    needed: dict[str, int | None] = {}
    for pool, executors in by_pool(fleet.executors).items():
        capacities = sorted(one.capacity for one in executors if one.is_open)
        load = fsum(fleet.loads[one.name] for one in executors)
        load += absent and absent * soft.loads.mean()
        if not load:
            continue
        largest = max(capacities, default=1.0)
        shards = sum(fleet.counts[one.name] for one in executors) + absent
        # As in the simulation, each of these loads takes one executor, which may exceed the mark.
        heavy = [
            (one.name, shard_load)
            for one in executors
            for shard_load in dominant.get(one.name, ())
            if not is_within(shard_load / largest, level)
        ]
        heavy += [
            (one.name, pinned[one.name])
            for one in executors
            if not is_within(pinned.get(one.name, 0.0) / one.capacity, level)
        ]
        load -= fsum(heavy_load for _, heavy_load in heavy)
        size = len(heavy) + executors_for_capacity(load / level, capacities)
        owners = {name for name, _ in heavy}
        others = (one for one in executors if one.name not in owners)
        if any(not is_within(fleet.loads[one.name] / one.capacity, mark) for one in others):
            size = max(size, len(capacities) + 1) if is_at_rest and pool not in widened else size
        elif not absent and len(capacities) == len(executors):
            size = min(size, len(capacities))
        needed[pool] = size if size <= max(shards, len(capacities)) else None
    return needed
