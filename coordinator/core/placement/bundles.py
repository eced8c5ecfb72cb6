"""Places a large backlog in bundles: groups of shards that go to one executor together.

A step then makes few decisions and wakes few executors. A bundle is at most an executor's share of
the remaining backlog, so the last shards are placed one by one and even out the result.
"""

from collections.abc import Iterator
from math import fsum
from typing import Final

from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Placement
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.planner import PlanShard, place
from coordinator.core.tracking.soft_state import SoftState

BUNDLE_MAX: Final = 256
"""After each bundle, the leader compares the executor's whole shard list with its assignments."""


def bundle_size(fleet: Fleet, backlog: int) -> int:
    """Return the most shards per bundle if `backlog` shards remain for later steps.

    Pools, ceilings, deploys and ramp-ups need a decision for each shard.
    """
    if fleet.room is not None or fleet.newest or fleet.ramping or not fleet.open_executors:
        return 1
    return max(1, min(BUNDLE_MAX, backlog // len(fleet.open_executors)))


def place_bundles(soft: SoftState, fleet: Fleet, shards: list[Shard], size: int) -> list[Placement]:
    """Place shards that may go to any open executor, and count them toward it."""
    keys = [shard.key for shard in shards]
    known = soft.loads.loads_of(keys) if len(soft.loads) else [None] * len(keys)
    loads = [fleet.mean if load is None else load for load in known]
    weights = [0.0] * len(keys) if fleet.is_by_count else loads
    mean = fleet.mean or fsum(fleet.loads.values()) / max(1, sum(fleet.counts.values()))
    bundles = {keys[indexes[0]]: indexes for indexes in _split(weights, size, size * mean)}
    result = place(
        (PlanShard(key, fsum(weights[at] for at in indexes)) for key, indexes in bundles.items()),
        fleet.open_executors.values(),
        fleet.loads,
        fleet.counts,
        shards_each=size,
    )
    placements: list[Placement] = []
    for placed in result.placed:
        indexes, target = bundles[placed.key], placed.target
        placements += [Placement(keys[at], target) for at in indexes]
        fleet.counts[target] += len(indexes)
        fleet.loads[target] += fsum(loads[at] for at in indexes)
    return placements


def _split(weights: list[float], size: int, limit: float) -> Iterator[list[int]]:
    """Group indexes into bundles of at most this size and weight. A heavier shard stays alone."""
    bundle: list[int] = []
    total = 0.0
    for index, weight in enumerate(weights):
        if weight > limit:
            yield [index]
            continue
        if len(bundle) == size or total + weight > limit:
            yield bundle
            bundle, total = [], 0.0
        bundle.append(index)
        total += weight
    if bundle:
        yield bundle
