"""Keeps balancing from filling a container beyond its memory limit.

A nearly full executor may hold large shards, or tiny ones and a model. A fixed mark would close
both, and leave many fleets overloaded although their shards fit anywhere. Only a move tells the two
apart, so such an executor gets shards in measured steps. Placement, failovers, drains and exits
never consult this: their shards need an owner now.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from math import floor, inf
from typing import Final, NamedTuple

from coordinator.core.balancing.trackers.decisions import PlanInputs
from coordinator.core.model.reports import MemorySignals
from coordinator.core.planner import Holdings, PlanExecutor, RampAllowance, by_pool
from coordinator.core.tracking.soft_state import SoftState

USABLE_RATIO: Final = 0.95
"""The share of the limit that shards may fill. The rest is for requests."""

OPEN_RATIO: Final = 0.8
"""Below this, an executor takes at least one shard at a time, however large they seem."""

SIZE_FACTOR: Final = 2.0
"""The shards that move may be this many times as large as the mean."""


class ShardSize(NamedTuple):
    """What is known about the mean size of a pool's shards, in bytes."""

    at_most: float
    """All growth, divided by all shards. A model or a cache makes this far too high."""
    measured: float
    """The least that an executor has grown by per arriving shard."""
    arrivals: int
    """The number of arrivals that were measured."""

    @classmethod
    def of(cls, reports: Collection[MemorySignals], shards: int) -> ShardSize:
        """Summarise the reports of executors that have so many shards together."""
        return cls(
            sum(one.of_shards for one in reports) / max(1, shards),
            min((one.of_arrivals / one.arrivals for one in reports if one.arrivals), default=0.0),
            sum(one.arrivals for one in reports),
        )


def room_for(memory: MemorySignals, size: ShardSize) -> float:
    """How many shards the executor can take before it must be measured again."""
    if size.at_most <= 0.0:
        return inf
    free = _free_bytes(memory) / SIZE_FACTOR
    by_upper_bound = floor(free / size.at_most)
    # Trust a measurement only for as many shards as it covers. Without any, try one shard.
    by_measurement = min(floor(free / max(1.0, size.measured)), max(1, size.arrivals))
    least = 1 if memory.used < OPEN_RATIO * memory.limit else 0
    return max(least, by_upper_bound, by_measurement)


def _free_bytes(memory: MemorySignals) -> float:
    """How much more memory arriving shards may use.

    An executor may be nearly full before any shard arrives, as with a large model. `USABLE_RATIO`
    would close it for good, so its arrivals may always use half of what was free before them.
    """
    used_before_arrivals = memory.used - memory.of_arrivals
    free_before_arrivals = memory.limit - used_before_arrivals
    ceiling = max(USABLE_RATIO * memory.limit, used_before_arrivals + free_before_arrivals / 2)
    return ceiling - memory.used


def limit_by_memory(soft: SoftState, inputs: PlanInputs) -> PlanInputs:
    """Close the executors that have no room, and let the others fill in measured steps."""
    ramps, changed = dict(inputs.options.ramps), {}
    for pool in by_pool(inputs.executors).values():
        for executor, room, loading in _rooms(soft, pool, inputs.holdings):
            name = executor.name
            if room - loading > inputs.options.budget:
                continue  # no plan has so many moves
            if room == 0:
                changed[name] = replace(executor, is_open=False, lacks_memory=True)
                continue
            ramps[name] = _at_most(ramps.get(name, RampAllowance()), max(0, room - loading))
            if room <= loading:
                changed[name] = replace(executor, awaits_memory=True)
    executors = tuple(changed.get(one.name, one) for one in inputs.executors)
    return PlanInputs(executors, inputs.holdings, replace(inputs.options, ramps=ramps))


def _rooms(
    soft: SoftState, pool: Sequence[PlanExecutor], holdings: Holdings
) -> Iterator[tuple[PlanExecutor, int, int]]:
    """Yield each open executor whose room is limited, that room, and its shards that still load."""
    reports = {
        one.name: process.memory
        for one in pool
        if (process := soft.loads.process(one.name)) and process.memory
    }
    counts = {name: len(holdings.by_executor[name].keys) for name in reports}
    size = ShardSize.of(reports.values(), sum(counts.values()))
    for executor in pool:
        memory = reports.get(executor.name)
        if executor.is_open and memory and (room := room_for(memory, size)) < inf:
            yield executor, int(room), max(0, counts[executor.name] - memory.settled)


def _at_most(ramp: RampAllowance, count: int) -> RampAllowance:
    count = count if ramp.count is None else min(count, ramp.count)
    return replace(ramp, count=count, at_least=min(ramp.at_least, count))
