"""Keeps the shards of an unhealthy executor from overloading the healthy ones.

The shards of a dead executor must go somewhere. Those of an unhealthy one can stay, and they do if
the others have no capacity for them: an overload would harm shards that still work.
"""

from collections.abc import Iterable, Iterator
from heapq import heapify, heapreplace
from math import fsum, inf

from coordinator.core.balancing.trackers.overload import FULL_RATIO
from coordinator.core.model.shard import Shard
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.planner import PlanExecutor, by_pool
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import full_load, has_default_slots, has_known_capacity
from coordinator.core.tracking.soft_state import SoftState


def without_capacity(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, shards: Iterable[Shard]
) -> set[str]:
    """The keys of those shards that would leave only for their owner's health, and do not fit."""
    leaving: dict[str, list[Shard]] = {}
    for shard in shards:
        owner = namespace.executors[shard.executor or ""]
        if owner.id in soft.verdicts.unhealthy:
            leaving.setdefault(namespace.pool_of(owner), []).append(shard)
    # An executor that fails too looks idle, so its spare capacity says nothing.
    pools = by_pool(
        e for e in fleet.open_executors.values() if e.name not in soft.health_checks.failing
    )
    return {
        key
        for pool in leaving.keys() & pools.keys()
        for key in _left_over(namespace, soft, fleet, leaving[pool], list(pools[pool]))
    }


def _left_over(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    shards: list[Shard],
    targets: list[PlanExecutor],
) -> Iterator[str]:
    """Give each shard to the target with the most spare capacity, and yield those that fit none."""
    # Shards that fail at once report almost no load, so none counts as lighter than the average.
    count = sum(fleet.counts[one.name] for one in targets)
    average = fsum(fleet.loads[one.name] for one in targets) / max(1, count)
    loads = {shard.key: max(average, soft.load_of(shard, fleet.mean)) for shard in shards}
    excesses = [-_spare(namespace, soft, fleet, one) for one in targets]
    heapify(excesses)
    for key in sorted(loads, key=lambda key: (-loads[key], key)):
        if excesses[0] + loads[key] <= 0.0:
            heapreplace(excesses, excesses[0] + loads[key])
        else:
            yield key


def _spare(namespace: NamespaceState, soft: SoftState, fleet: Fleet, target: PlanExecutor) -> float:
    name = target.name
    if not has_known_capacity(namespace, soft, name) or has_default_slots(soft, name):
        return inf
    return FULL_RATIO * full_load(namespace, target.capacity) - fleet.loads[name]
