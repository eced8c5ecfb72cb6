"""Runs the planner on hypothetical fleets: fewer executors, more executors or other options.

No function changes its input, so they are safe to run in a thread.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from math import ceil, fsum, inf
from typing import Final

from coordinator.core.model.eligibility import Limits, Room, Usage
from coordinator.core.model.pools import DEFAULT_POOL
from coordinator.core.planner.hash_baseline import HashBaseline, compute_hash_baseline
from coordinator.core.planner.marks import find_shedding
from coordinator.core.planner.model import (
    Holdings,
    Move,
    Placement,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    ShardHold,
    ShardLoads,
    by_pool,
)
from coordinator.core.planner.placement import place
from coordinator.core.planner.rebalance import plan_pass

ADDED_PREFIX: Final = "+"
"""Name prefix of added executors. It is invalid in a real executor name."""

PASSES_MAX: Final = 20
"""Passes simulated. One pass moves a shard only once, and cannot use the room that it frees."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A set of executors and their shards."""

    executors: tuple[PlanExecutor, ...]
    holdings: Holdings
    waiting: tuple[PlanShard, ...] = ()
    """Shards that no executor could take."""

    @property
    def unplaced(self) -> int:
        """Number of shards that no executor could take."""
        return len(self.waiting)

    @property
    def shards(self) -> int:
        """Number of assigned shards."""
        return sum(len(owned.keys) for owned in self.holdings.by_executor.values())

    @property
    def load(self) -> float:
        """Total load of the assigned shards."""
        return fsum(owned.total for owned in self.holdings.by_executor.values())

    @property
    def heaviest(self) -> float:
        """Load of the heaviest shard."""
        return max((owned.top for owned in self.holdings.by_executor.values()), default=0.0)

    @property
    def open_executors(self) -> list[PlanExecutor]:
        """The executors that may receive shards."""
        return [executor for executor in self.executors if executor.is_open]


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """The balance that a scenario reaches."""

    executors: int
    plan: Plan
    displaced: int
    """Number of shards whose executor was removed."""
    hash_baseline: HashBaseline
    unplaced: int = 0


def without_temporary_holds(scenario: Scenario) -> Scenario:
    """Clear handoffs in progress and all holds except pins."""
    holdings = scenario.holdings
    pins = {key: hold for key, hold in holdings.holds.items() if hold is ShardHold.PINNED}
    return replace(
        scenario,
        executors=tuple(replace(executor, in_flight=0) for executor in scenario.executors),
        holdings=_recounted(scenario.executors, replace(holdings, holds=pins)),
    )


def without_executors(scenario: Scenario, removed: Collection[str]) -> Scenario:
    """Remove executors and place their shards and the waiting ones, as a failover would."""
    executors = tuple(executor for executor in scenario.executors if executor.name not in removed)
    old = scenario.holdings
    remaining = {name: owned for name, owned in old.by_executor.items() if name not in removed}
    shards = [
        PlanShard(key, load, banned=old.bans.get(key, frozenset()))
        for name in sorted(old.by_executor)
        if name in removed
        for key, load in zip(old.by_executor[name].keys, old.by_executor[name].loads, strict=True)
    ]
    shards += scenario.waiting
    moved_keys = {shard.key for shard in shards}
    holds = {key: hold for key, hold in old.holds.items() if key not in moved_keys}
    holdings = _recounted(executors, replace(old, by_executor=remaining, holds=holds))
    placed = _place_by_pool(shards, executors, holdings)
    waiting = tuple(shard for shard in shards if shard.key not in placed)
    return Scenario(executors, _with_arrivals(executors, holdings, placed.values()), waiting)


def _place_by_pool(
    shards: list[PlanShard], executors: Sequence[PlanExecutor], holdings: Holdings
) -> dict[str, Placement]:
    loads = {name: owned.total for name, owned in holdings.by_executor.items()}
    counts = {name: len(owned.keys) for name, owned in holdings.by_executor.items()}
    by_key, by_name = {s.key: s for s in shards}, {e.name: e for e in executors}
    room = None if holdings.limits is None else Room(holdings.limits)
    placed: dict[str, Placement] = {}
    for keys, names in room.groups(by_key, by_name, placed) if room else [([*by_key], [*by_name])]:
        group, members = [by_key[key] for key in keys], [by_name[name] for name in names]
        for choice in place(group, members, loads, counts, room=room).placed:
            placed[choice.key] = choice
            loads[choice.target] = loads.get(choice.target, 0.0) + choice.load
            counts[choice.target] = counts.get(choice.target, 0) + 1
    return placed


def _with_arrivals(
    executors: Sequence[PlanExecutor], holdings: Holdings, arrivals: Iterable[Placement | Move]
) -> Holdings:
    """Return the holdings after these placements and moves."""
    changed: dict[str, dict[str, float]] = {}

    def shards_of(name: str) -> dict[str, float]:
        if name not in changed:
            owned = holdings.by_executor.get(name, ShardLoads())
            changed[name] = dict(zip(owned.keys, owned.loads, strict=True))
        return changed[name]

    for arrival in arrivals:
        shards_of(arrival.target)[arrival.key] = arrival.load
        if isinstance(arrival, Move):
            del shards_of(arrival.source)[arrival.key]
    rebuilt = {name: ShardLoads.of([*owned], [*owned.values()]) for name, owned in changed.items()}
    return _recounted(executors, replace(holdings, by_executor={**holdings.by_executor, **rebuilt}))


def _recounted(executors: Sequence[PlanExecutor], holdings: Holdings) -> Holdings:
    """Make the limits match the executors and their shards, with no handoff in progress."""
    limits = holdings.limits
    if limits is None:
        return holdings
    usage: dict[str, Usage] = {}
    for name, pool in by_pool(executors).items():
        typical = typical_ceilings(limits, pool)
        for executor in pool:
            keys = holdings.by_executor.get(executor.name, ShardLoads()).keys
            usage[executor.name] = limits.usage.get(executor.name, typical)._replace(
                pool=name, shards=len(keys), memory=sum(map(limits.memory_of, keys))
            )
    empty = limits.pools.anywhere - {executor.pool for executor in executors if executor.is_open}
    return replace(holdings, limits=replace(limits, usage=usage, unrestricted=empty))


def resized(scenario: Scenario, executors: int, pool_name: str | None = None) -> Scenario:
    """Resize the fleet. Pass `pool_name` if the scenario has only that pool.

    Closed executors are always removed. If more must go, the least loaded go first. Added executors
    have the median capacity and ceilings of their pool.
    """
    scenario = without_executors(
        scenario, {executor.name for executor in scenario.executors if not executor.is_open}
    )
    by_executor = scenario.holdings.by_executor
    by_load = sorted(
        scenario.executors,
        key=lambda executor: (
            by_executor.get(executor.name, ShardLoads()).total,
            executor.name,
        ),
    )
    pools = by_pool(by_load)
    removed: set[str] = set()
    added: list[PlanExecutor] = []
    sizes = _pool_sizes(scenario, executors) if pool_name is None else {pool_name: executors}
    for name, size in sizes.items():
        pool = pools.get(name, [])
        removed.update(executor.name for executor in pool[: max(0, len(pool) - size)])
        capacity = median(executor.capacity for executor in pool)
        for _ in range(size - len(pool)):
            added.append(PlanExecutor(f"{ADDED_PREFIX}{len(added) + 1}", capacity, pool=name))
    return without_executors(replace(scenario, executors=(*scenario.executors, *added)), removed)


def _pool_sizes(scenario: Scenario, total: int) -> dict[str, int]:
    """Grow the pools that are short of room or most utilised, or shrink the opposite ones."""
    limits, members = scenario.holdings.limits, by_pool(scenario.executors)
    if limits is None or not limits.pools.pools:
        return {DEFAULT_POOL: total}
    shards: dict[str, dict[str, float]] = {pool: {} for pool in limits.pools.names}
    for executor in scenario.executors:
        owned = scenario.holdings.by_executor.get(executor.name, ShardLoads())
        shards[executor.pool].update(zip(owned.keys, owned.loads, strict=True))
    for shard in scenario.waiting:
        shards[limits.pools.of_key(shard.key)][shard.key] = shard.load
    sizes, fewest, demand = {}, {}, {}
    for name, loads in shards.items():
        pool, memory = members.get(name, []), sum(map(limits.memory_of, loads))
        needed = executors_for_ceilings(len(loads), memory, typical_ceilings(limits, pool))
        sizes[name], fewest[name] = len(pool), needed or min(1, len(loads))
        demand[name] = fsum(loads.values()) / median(executor.capacity for executor in pool)

    def pressure(name: str, size: int) -> tuple[bool, float]:
        return size < fewest[name], demand[name] / max(size, 0.5)

    for _ in range(total - len(scenario.executors)):
        sizes[max(sizes, key=lambda name: pressure(name, sizes[name]))] += 1
    for _ in range(len(scenario.executors) - total):
        sizes[min(filter(sizes.get, sizes), key=lambda name: pressure(name, sizes[name] - 1))] -= 1
    return sizes


def after_moves(scenario: Scenario, moves: Iterable[Move]) -> Scenario:
    """Return the scenario once these moves are complete."""
    return replace(scenario, holdings=_with_arrivals(scenario.executors, scenario.holdings, moves))


def largest_zone(scenario: Scenario) -> str | None:
    """Return the zone with the most open capacity, or None if no open executor has a zone."""
    zones: dict[str, float] = {}
    for executor in scenario.open_executors:
        zones[executor.zone] = zones.get(executor.zone, 0.0) + executor.capacity
    return max(sorted(filter(None, zones)), key=zones.__getitem__, default=None)


def without_limits(options: PlanOptions, shards: int) -> PlanOptions:
    """Lift the rate limits, so that one plan shows the result of many passes."""
    return replace(
        options,
        start_gap=options.stop_gap,
        budget=2 * shards + 2,
        per_executor=None,
        ramps={},
    )


def for_added(options: PlanOptions, scenario: Scenario) -> PlanOptions:
    """Add the executors that `resized` has added to the focus, as their joins would."""
    if options.focus is None:
        return options
    added = (one.name for one in scenario.executors if one.name.startswith(ADDED_PREFIX))
    return replace(options, focus=options.focus.union(added))


def simulate_scenario(
    scenario: Scenario, options: PlanOptions, *, displaced: int = 0
) -> ScenarioResult:
    """Balance the scenario and compare it with static hashing."""
    capacities = {executor.name: executor.capacity for executor in scenario.open_executors}
    by_executor = list(scenario.holdings.by_executor.values())
    plan = plan_pass(scenario.executors, scenario.holdings, options)
    last = plan
    for _ in range(PASSES_MAX if scenario.holdings.limits else 0):
        if not last.moves:
            break
        if options.marks is not None:
            shedding = find_shedding(scenario.executors, scenario.holdings, options.marks)
            options = replace(options, marks=replace(options.marks, shedding=shedding))
        scenario = after_moves(scenario, last.moves)
        last = plan_pass(scenario.executors, scenario.holdings, options)
        plan = replace(last, moves=plan.moves + last.moves, before=plan.before)
    return ScenarioResult(
        len(capacities),
        plan,
        displaced,
        compute_hash_baseline(by_executor, capacities),
        scenario.unplaced,
    )


def then_tuned(scenario: Scenario, urgent: ScenarioResult, tuning: PlanOptions) -> ScenarioResult:
    """Add the moves that the scenario's urgent rebalance leaves to fine tuning."""
    first = urgent.plan
    rest = simulate_scenario(after_moves(scenario, first.moves), tuning).plan
    if not rest.moves:
        return urgent
    return replace(urgent, plan=replace(rest, moves=first.moves + rest.moves, before=first.before))


def count_displaced(before: Scenario, after: Scenario) -> int:
    """Count the shards of removed executors."""
    remaining = {executor.name for executor in after.executors}
    by_executor = before.holdings.by_executor
    return sum(len(owned.keys) for name, owned in by_executor.items() if name not in remaining)


def executors_for_ceilings(shards: int, memory: int, typical: Usage) -> int | None:
    """Return a lower bound on the executors that can hold the shards; None without ceilings."""
    if min(typical.max_shards, typical.max_memory) == inf:
        return None
    return max(min(1, shards), ceil(shards / typical.max_shards), ceil(memory / typical.max_memory))


def typical_ceilings(limits: Limits, executors: Iterable[PlanExecutor]) -> Usage:
    """Return the median ceilings of the real executors, or the policy's if there are none."""
    real = [limits.usage[e.name] for e in executors if not e.name.startswith(ADDED_PREFIX)]
    usages = real or [limits.new_executor]
    return Usage(
        max_shards=median(usage.max_shards for usage in usages),
        max_memory=median(usage.max_memory for usage in usages),
    )


def median(values: Iterable[float]) -> float:
    """Return the median, or 1 if there are none."""
    ordered = sorted(values)
    return ordered[len(ordered) // 2] if ordered else 1.0
