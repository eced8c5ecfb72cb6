"""Finds how many executors the balancer needs to keep all of them within a utilisation.

Total load divided by the mark is only a lower bound: shards are indivisible, and the balancer
accepts small gaps. Each fleet size is therefore tested by planning the moves that would follow.

Before a leader's first pass, its advice is only that lower bound.

Above 5,000 shards, the size is estimated from totals. That can be too low if single shards fill
much of an executor's memory. While a shard waits for room, it is therefore at least one more than
the present fleet.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import ceil, fsum
from typing import Final, NamedTuple

from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.planner.hash_baseline import compute_hash_baseline
from coordinator.core.planner.incremental import Incremental, run_to_completion
from coordinator.core.planner.marks import find_shedding
from coordinator.core.planner.model import Move, Plan, PlanOptions, ShardHold, ShardLoads
from coordinator.core.planner.rebalance import plan_incrementally
from coordinator.core.planner.whatif import (
    PASSES_MAX,
    Scenario,
    ScenarioResult,
    after_moves,
    count_displaced,
    executors_for_ceilings,
    for_added,
    median,
    resized,
    typical_ceilings,
    without_executors,
    without_temporary_holds,
)

SIZES_MAX: Final = 40
"""Fleet sizes tried. The last is at least three times the first, or 40 executors more."""

_SIZE_STEP_RATIO: Final = 1 / 32
"""In a large fleet, consecutive sizes differ by this fraction."""

_ROUNDING: Final = 1.0 + 1e-9

_SHARD_WORK: Final = 10
"""Work (see incremental.py) per shard of resizing a scenario."""


class _Oversized(NamedTuple):
    """Shards that cannot be separated, and that exceed a utilisation together."""

    executor: str | None
    keys: list[str]


def is_within(utilisation: float, mark: float) -> bool:
    """Whether a utilisation is at most the mark, apart from rounding errors."""
    return utilisation <= mark * _ROUNDING


def level_for(mark: float, stop_gap: float) -> float:
    """The highest utilisation that stays within the mark when urgent moves add their tolerance."""
    return mark / (1.0 + stop_gap / 2)


def executors_needed(
    scenario: Scenario, pool: str, options: PlanOptions, mark: float
) -> Incremental[int | None]:
    """Return the fewest executors with which one pool gets within `mark`; None if none would do.

    A shard that exceeds the mark by itself counts as one executor, and so do the shards pinned to
    one executor if they do. The mark then applies to the other executors.

    The same holds just below the mark. The balancer leaves a few light shards beside a heavy one,
    however many executors there are. If those take it past the mark, a search would keep adding
    executors that do not help.
    """
    scenario = without_temporary_holds(scenario)
    oversized = _oversized(scenario, mark)
    if 2 * len(oversized) > scenario.shards + scenario.unplaced:
        return None  # the mark is probably in the wrong unit, which an autoscaler must not act on
    heavy = _oversized(scenario, level_for(mark, options.stop_gap))
    if not heavy:
        return (yield from _search(scenario, pool, options, mark))
    rest = _without(scenario, heavy)
    if not rest.shards and not rest.waiting:
        needed = len(heavy)
    elif (for_rest := (yield from _search(rest, pool, options, mark))) is not None:
        needed = len(heavy) + for_rest
    else:
        return None
    # The light shards beside the heavy ones may fit there, and nowhere else.
    return min(needed, len(scenario.executors)) if _fits_now(scenario, mark) else needed


def _fits_now(scenario: Scenario, mark: float) -> bool:
    """Whether every shard is on an open executor that is within the mark."""
    by_executor = scenario.holdings.by_executor
    return not scenario.waiting and all(
        one.is_open and is_within(by_executor[one.name].total / one.capacity, mark)
        for one in scenario.executors
    )


def _search(
    scenario: Scenario, pool: str, options: PlanOptions, mark: float
) -> Incremental[int | None]:
    """Try growing fleet sizes.

    If the current executors are too few, the result is higher than their number, even if a smaller
    fleet happened to be placed better.
    """
    capacities = sorted((one.capacity for one in scenario.open_executors), reverse=True)

    def is_enough(size: int) -> Incremental[bool]:
        changed = resized(scenario, size, pool)
        yield _SHARD_WORK * changed.shards
        plan = yield from balance_fully(changed, _options_for(scenario, changed, options), mark)
        return not changed.unplaced and is_within(plan.after.hottest_utilisation, mark)

    load = scenario.load + fsum(shard.load for shard in scenario.waiting)
    size = max(executors_for_capacity(load / mark, capacities), _fewest_for_ceilings(scenario))
    current = len(capacities)
    if size > current + scenario.shards + scenario.unplaced:
        return None  # even an executor for each shard is too little
    is_current_enough = size <= current and (yield from is_enough(current))
    if not is_current_enough:
        size = max(size, current + 1)
    for _ in range(SIZES_MAX):
        if is_current_enough and size >= current:
            break
        if (yield from is_enough(size)):
            return size
        size += ceil(size * _SIZE_STEP_RATIO)
    return current if is_current_enough else None


def executors_for_capacity(needed: float, capacities: Sequence[float]) -> int:
    """How many executors have this capacity in total: the given ones in order, then median ones."""
    needed /= _ROUNDING
    for count, capacity in enumerate(capacities, 1):
        needed -= capacity
        if needed <= 0.0:
            return count
    added = min(needed / median(capacities), SHARDS_MAX)  # a tiny mark makes `needed` infinite
    return max(1, len(capacities) + ceil(added))


def _oversized(scenario: Scenario, mark: float) -> list[_Oversized]:
    largest = max((one.capacity for one in scenario.open_executors), default=1.0)
    found = [
        _Oversized(None, [shard.key])
        for shard in scenario.waiting
        if not is_within(shard.load / largest, mark)
    ]
    for executor in scenario.executors:
        owned = scenario.holdings.by_executor[executor.name]
        loads = dict(zip(owned.keys, owned.loads, strict=True))
        pinned = [key for key in loads if scenario.holdings.holds.get(key) is ShardHold.PINNED]
        pinned_load = fsum(loads.pop(key) for key in pinned)
        if not is_within(pinned_load / executor.capacity, mark):
            found.append(_Oversized(executor.name, pinned))
        heavy = (key for key, load in loads.items() if not is_within(load / largest, mark))
        found += [_Oversized(executor.name, [key]) for key in heavy]
    return found


def _without(scenario: Scenario, oversized: list[_Oversized]) -> Scenario:
    """Remove these shards and their owners, whose other shards go to the remaining executors."""
    keys = {key for one in oversized for key in one.keys}
    owners = {one.executor for one in oversized if one.executor is not None}
    by_executor = dict(scenario.holdings.by_executor)
    for name in owners:
        owned = zip(by_executor[name].keys, by_executor[name].loads, strict=True)
        kept = {key: load for key, load in owned if key not in keys}
        by_executor[name] = ShardLoads.of([*kept], [*kept.values()])
    holds = {key: hold for key, hold in scenario.holdings.holds.items() if key not in keys}
    rest = Scenario(
        scenario.executors,
        replace(scenario.holdings, by_executor=by_executor, holds=holds),
        tuple(shard for shard in scenario.waiting if shard.key not in keys),
    )
    if all(executor.name in owners for executor in scenario.open_executors):
        # Added executors copy the size of existing ones, so keep these, and recount their limits.
        return without_temporary_holds(rest)
    return without_executors(rest, owners)


def _fewest_for_ceilings(scenario: Scenario) -> int:
    limits = scenario.holdings.limits
    if limits is None:
        return 0
    keys = [key for owned in scenario.holdings.by_executor.values() for key in owned.keys]
    keys += [shard.key for shard in scenario.waiting]
    typical = typical_ceilings(limits, scenario.executors)
    return executors_for_ceilings(len(keys), sum(map(limits.memory_of, keys)), typical) or 0


def _options_for(before: Scenario, after: Scenario, options: PlanOptions) -> PlanOptions:
    """A change of the fleet allows urgent moves."""
    is_urgent = options.is_urgent or before.executors != after.executors
    return replace(for_added(options, after), is_urgent=is_urgent)


def balance_fully(scenario: Scenario, options: PlanOptions, goal: float = 0.0) -> Incremental[Plan]:
    """Combine the balancer's passes until it rests, or every executor is within `goal`.

    With `options.is_urgent`, urgent moves come before fine tuning. Rate limits are left out.
    """
    options = replace(options, budget=2 * scenario.shards + 2, per_executor=None, ramps={})
    tuning = replace(options, is_urgent=False)
    moves: list[Move] = []
    first = plan = yield from plan_incrementally(scenario.executors, scenario.holdings, options)
    for _ in range(PASSES_MAX):
        is_at_rest = not plan.moves and not options.is_urgent
        if is_at_rest or is_within(plan.after.hottest_utilisation, goal):
            break
        marks = options.marks
        if marks is not None:
            shedding = find_shedding(scenario.executors, scenario.holdings, marks)
            marks = replace(marks, shedding=shedding)
        # An urgent rebalance that has started continues until nothing is left to move.
        continues = options.is_urgent and plan.moves
        options = replace(replace(options, start_gap=0.0) if continues else tuning, marks=marks)
        moves += plan.moves
        scenario = after_moves(scenario, plan.moves)
        yield scenario.shards
        plan = yield from plan_incrementally(scenario.executors, scenario.holdings, options)
    return replace(plan, moves=(*moves, *plan.moves), before=first.before)


def simulate_sizes(
    scenario: Scenario, counts: Iterable[int], options: PlanOptions
) -> Iterator[ScenarioResult]:
    """Yield the result for each number of executors in `counts`."""
    scenario = without_temporary_holds(scenario)
    for executors in counts:
        changed = resized(scenario, executors)
        capacities = {executor.name: executor.capacity for executor in changed.open_executors}
        yield ScenarioResult(
            len(capacities),
            run_to_completion(balance_fully(changed, _options_for(scenario, changed, options))),
            count_displaced(scenario, changed),
            compute_hash_baseline(changed.holdings.by_executor.values(), capacities),
            changed.unplaced,
        )
