"""Reports each pool's size, waiting shards and need for executors, from totals and indexes."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import fsum
from typing import Final

from coordinator.core.model.eligibility import Obstacle, Room
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import DEFAULT_POOL, PoolMap
from coordinator.core.moves.trackers.pool_indexes import UnassignedShards
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.planner import PlanExecutor, by_pool
from coordinator.core.planner.capacity import executors_for_capacity
from coordinator.core.planner.relief import TARGET_MAX
from coordinator.core.planner.whatif import executors_for_ceilings, typical_ceilings
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import accepting, live_limits
from coordinator.core.tracking.loads.tracker import RecentLoad
from coordinator.core.tracking.soft_state import SoftState

_POOLS_NAMED_MAX: Final = 10

STAYS_FULL_S: Final = 30.0
"""An executor that has been full for this long is no spike, and has had time to shed load."""


@dataclass(frozen=True, slots=True)
class PoolStatus:
    """One pool as the leader sees it now."""

    name: str
    executors: int
    available: int
    """Executors that accept shards."""
    shards: int
    """Shards on the pool's executors. `load` and `memory` cover the same shards."""
    load: float
    memory: int
    waiting: int
    """Unassigned shards that the limits allow on no executor."""
    obstacle: Obstacle | None
    example: str | None
    """The key of a waiting shard."""
    outside: int
    """Shards of this pool that run in another one."""
    may_run_outside: bool
    over_ceiling: int
    """Executors above a ceiling."""
    needed: int | None
    """The fewest executors within `high_mark` and the ceilings; None if neither is set."""


def pool_statuses(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> list[PoolStatus]:
    """Return the status of every pool, including the default one, sorted by name."""
    room, index = fleet.room or Room(live_limits(namespace)), soft.limits.index
    available = set(accepting(namespace))
    fits, members = room.largest_fits(available), by_pool(fleet.executors)
    unassigned: dict[str, list[UnassignedShards]] = {}
    for (pool, _), group in index.unassigned.items() if index else ():
        unassigned.setdefault(pool, []).append(group)
    keys = [key for name in namespace.reservations for key in namespace.reserved(name)]
    kinds = zip(map(namespace.pools.of_key, keys), map(room.limits.memory_of, keys), strict=True)
    absent = {pool: Counter[int]() for pool in namespace.pools.names}
    for (pool, size), count in Counter(kinds).items():
        absent[pool][size] = count
    statuses = []
    for pool in namespace.pools.names:
        executors, groups = members.get(pool, []), unassigned.get(pool, [])
        for group in groups:
            absent[pool].update(group.counts())
        names = [executor.name for executor in executors]
        stuck = [group for group in groups if group.sizes[-1] > fits[pool]]
        example = next(stuck[0].up_to(stuck[0].sizes[-1])) if stuck else None
        outside = len(index.outside.get(pool, ())) if index else 0
        statuses.append(
            PoolStatus(
                name=pool,
                executors=len(names),
                available=len(available.intersection(names)),
                shards=sum(fleet.counts[name] for name in names),
                load=fsum(fleet.loads[name] for name in names),
                memory=_memory(namespace, room, executors),
                waiting=sum(group.count_above(fits[pool]) for group in stuck),
                obstacle=None if example is None else room.why_waiting(example, available),
                example=example,
                outside=outside,
                may_run_outside=pool in room.limits.unrestricted,
                over_ceiling=sum(room.usage(name).is_over for name in names),
                needed=_needed(
                    namespace,
                    soft,
                    fleet,
                    executors,
                    absent[pool],
                    pool=pool,
                    outside=outside,
                ),
            )
        )
    return statuses


def total_needed(statuses: list[PoolStatus]) -> int | None:
    """Sum `needed`. A pool without a number counts with its current size, unless none has one."""
    if all(status.needed is None for status in statuses):
        return None
    return max(1, sum(s.available if s.needed is None else s.needed for s in statuses))


def executors_needed(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, pools: list[PoolStatus] | None = None
) -> int | None:
    """The fewest executors with which the balancer stays within `high_mark` and the ceilings.

    None if neither is set. Without limits, also None if no number of executors is enough.
    `pools` saves work if the caller has the `pool_statuses` already.
    """
    mark = namespace.info.policy.balancer.high_mark
    if namespace.has_limits:
        return total_needed(pools or pool_statuses(namespace, soft, fleet))
    if mark is None:
        return None
    until_first_pass = _lower_bound(fsum(fleet.loads.values()), fleet.open_executors.values(), mark)
    by_means = _estimates(soft, mark).get(DEFAULT_POOL, until_first_pass)
    if by_means is None:
        return None
    return max(by_means, _needed_while_full(soft, fleet, fleet.executors, mark))


def _needed_while_full(
    soft: SoftState, fleet: Fleet, executors: Sequence[PlanExecutor], mark: float
) -> int:
    """The number that the recent loads call for while an executor stays full, and otherwise 0.

    The smoothed loads would take many minutes to show a rise, because those of full executors are
    clipped. For the same reason, this is only a lower bound.
    """
    overloads = (soft.overloads.executors.get(one.name) for one in executors)
    if not any(one and one.full_s >= STAYS_FULL_S for one in overloads):
        return 0
    # With a mark of 1, clipped loads would never call for another executor.
    mark = min(mark, TARGET_MAX * max(1.0, mark))
    load = fsum(_recent_load(soft, one, mark) for one in executors if fleet.counts[one.name])
    shards = sum(fleet.counts[one.name] for one in executors)
    return min(shards, _lower_bound(load, executors, mark))


def _recent_load(soft: SoftState, executor: PlanExecutor, mark: float) -> float:
    """Includes time that the loads do not show. A shard above the mark counts as one executor."""
    recent = soft.loads.recent(executor.name) or RecentLoad(0.0, 0.0)
    overload = soft.overloads.measured(executor.name)
    by_time = overload.used * executor.capacity if overload else 0.0
    return max(recent.total, by_time) - max(0.0, recent.top - mark * executor.capacity)


def _estimates(soft: SoftState, mark: float) -> Mapping[str, int | None]:
    estimate = soft.balancer.capacity
    return estimate.needed if estimate is not None and estimate.high_mark == mark else {}


def _lower_bound(load: float, executors: Iterable[PlanExecutor], mark: float) -> int:
    capacities = sorted((executor.capacity for executor in executors), reverse=True)
    return executors_for_capacity(load / mark, capacities)


def placement_warnings(namespace: NamespaceState, policy: Policy) -> Iterator[str]:
    """Name the pools that the policy leaves without executors, and a ceiling that is too low."""
    pools = PoolMap(policy.pools)
    profiles = [namespace.executors[name].profile for name in accepting(namespace)]
    occupied = {pools.of_executor(profile.zone, profile.labels) for profile in profiles}
    empty = {*pools.names} - occupied if policy.pools else set()
    for names, effect in (
        (empty - pools.anywhere, "wait once they have no owner"),
        (empty & pools.anywhere - {DEFAULT_POOL}, "run in other pools"),
    ):
        if names:
            listed = ", ".join(map(repr, sorted(names)[:_POOLS_NAMED_MAX]))
            more = " and others" if len(names) > _POOLS_NAMED_MAX else ""
            yield f"no executor accepts shards in pool {listed}{more}; those shards {effect}"
    ceiling = policy.max_shards_per_executor
    running = sum(len(namespace.owned(name)) for name in namespace.executors)
    if ceiling is not None and running > ceiling * len(profiles):
        yield (
            f"{running} shards run, but the ceiling leaves room for {ceiling * len(profiles)};"
            " the others wait once they have no owner"
        )


def _memory(namespace: NamespaceState, room: Room, executors: list[PlanExecutor]) -> int:
    """The executors' memory once the current handoffs are complete."""
    names = {executor.name for executor in executors}
    leaving = (key for key in namespace.in_flight if namespace.shards[key].executor in names)
    return sum(room.usage(name).memory for name in names) - sum(map(room.limits.memory_of, leaving))


def _is_stuck_over(
    namespace: NamespaceState, room: Room, executor: str, most_free: float, when_empty: float
) -> bool:
    """Whether the executor stays above its memory ceiling unless an empty one takes a shard."""
    usage = room.usage(executor)
    if usage.memory <= usage.max_memory:
        return False
    sizes = map(room.limits.memory_of, namespace.owned(executor))
    stuck = [size for size in sizes if size > most_free]
    return sum(stuck) > usage.max_memory and min(stuck) <= when_empty


def _needed(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    executors: list[PlanExecutor],
    vacant: Counter[int],
    *,
    pool: str,
    outside: int,
) -> int | None:
    """`vacant` counts the unassigned and reserved shards of the pool by their memory."""
    room, mark = (
        fleet.room or Room(live_limits(namespace)),
        namespace.info.policy.balancer.high_mark,
    )
    absent = vacant.total() + outside
    shards = sum(fleet.counts[executor.name] for executor in executors) + absent
    memory = _memory(namespace, room, executors) + sum(size * n for size, n in vacant.items())
    typical = typical_ceilings(room.limits, executors)
    needs = [executors_for_ceilings(shards, memory, typical)]
    # Free memory can add up to enough while no single executor has enough.
    free = [room.usage(executor.name).largest_fit for executor in executors if executor.is_open]
    most = max(free, default=typical.max_memory)
    if any(most < size <= typical.max_memory for size in vacant) or any(
        _is_stuck_over(namespace, room, executor.name, most, typical.max_memory)
        for executor in executors
    ):
        needs.append(len(free) + 1)
    if mark is not None:
        estimate = _estimates(soft, mark).get(pool)
        needs.append(estimate)
        # The total counts a huge shard as several executors, but the estimate can miss absent ones.
        if estimate is None or absent:
            load = fsum(fleet.loads[executor.name] for executor in executors)
            load += absent and absent * soft.loads.mean()
            needs.append(_lower_bound(load, executors, mark) if shards else 0)
        needs.append(_needed_while_full(soft, fleet, executors, mark))
    return max((need for need in needs if need is not None), default=None)
