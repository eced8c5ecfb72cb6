"""Finds a hot executor whose load cannot move, because its shards have running work.

The last plan cannot tell. An executor that is never relieved keeps fine tuning paused, so there may
be no current plan. This reads only the loads and the shards that heartbeats call busy.
"""

import heapq
from typing import Final, NamedTuple

from coordinator.core.balancing.decisions.quiet import start_mark
from coordinator.core.placement.fleet_summary import counts_shards
from coordinator.core.queries.conditions.model import Observation

# A few long jobs are ordinary. "A few" is half of an executor's shards, within these limits.
_FEW_MIN: Final = 3
_FEW_MAX: Final = 8
_CANDIDATES_MAX: Final = 3  # so that a scrape does not read every shard


class HeldExecutor(NamedTuple):
    """An executor that its busy shards alone make hot."""

    name: str
    busy_shards: int


def find_held_by_work(seen: Observation) -> HeldExecutor | None:
    """The hottest executor that more than a few busy shards keep from being relieved."""
    namespace, fleet, work = seen.namespace, seen.fleet, seen.soft.work
    weights = fleet.weights(by_count=counts_shards(namespace.info.policy, fleet))
    candidates = [
        (weights[name] / executor.capacity, name)
        for name, executor in fleet.open_executors.items()
        if len(work.reported_busy(name)) > _FEW_MIN
    ]
    for _, name in heapq.nlargest(_CANDIDATES_MAX, candidates):
        owned = namespace.owned(name)
        keys = sorted(
            key
            for key in work.reported_busy(name)
            if key in owned and key not in namespace.pinned and key not in namespace.in_flight
        )
        few = min(max(_FEW_MIN, len(owned) // 2), _FEW_MAX)
        if len(keys) > few and _would_move(seen, name, keys, weights):
            return HeldExecutor(name, len(keys))
    return None


def _would_move(seen: Observation, name: str, keys: list[str], weights: dict[str, float]) -> bool:
    """Whether these shards alone make their executor hot, and another has room for some."""
    namespace, soft, fleet = seen.namespace, seen.soft, seen.fleet
    policy, source = namespace.info.policy, fleet.open_executors[name]
    by_count = counts_shards(policy, fleet)
    loads = [1.0 if by_count else soft.load_of(namespace.shards[key], fleet.mean) for key in keys]
    targets = [
        one
        for one in fleet.open_executors.values()
        if one is not source and fleet.allows(keys[0], one.name)
    ]
    pool = [source, *targets]
    mean = sum(weights[one.name] for one in pool) / sum(one.capacity for one in pool)
    # No move brings an executor below its heaviest shard.
    hot_above = max(mean, max(loads) / source.capacity) * (1.0 + policy.balancer.start_gap)
    mark = start_mark(namespace, soft, policy.balancer, by_count=by_count) or 0.0
    held, typical = sum(loads) / source.capacity, sum(loads) / len(loads)
    if held <= max(hot_above, mark):
        return False
    return any((weights[one.name] + typical) / one.capacity < held for one in targets)
