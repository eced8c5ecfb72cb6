"""Detects urgent imbalance in a balancing pass."""

from collections.abc import Sequence
from math import fsum, inf
from typing import Final

from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.decisions.quiet import find_not_quiet, has_own_marks, start_mark
from coordinator.core.balancing.decisions.targets import without_vanished
from coordinator.core.balancing.trackers.modes import TUNE
from coordinator.core.balancing.trackers.overload import WAIT_MAX_S
from coordinator.core.balancing.trackers.urgency import UrgencyTracker, UrgencyTrigger
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.planner import Incremental, PlanExecutor, by_pool
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import is_saturated
from coordinator.core.tracking.loads.tracker import RECENT_S, RecentLoad
from coordinator.core.tracking.soft_state import SoftState

SHIFTED_MIN_S: Final = 10.0
"""A new executor is filled by fresh loads if the smoothed ones have been wrong for this long."""

_DEFAULT_HORIZON_S: Final = BalancerPolicy().smoothing_horizon_s


def observe(
    namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput, now: float, at_ms: int
) -> None:
    """Update `soft.balancer.urgency` from one pass's view of the fleet.

    The order matters: later steps read the fleet's change and the trigger that earlier ones set.
    """
    urgency, balancer = soft.balancer.urgency, namespace.info.policy.balancer
    _record_fleet_change(namespace, urgency, snapshot, now, at_ms)
    recent = {name: _recent(soft, snapshot, name) for name in snapshot.holdings.by_executor}
    urgency.not_quiet = find_not_quiet(namespace, soft, balancer, snapshot, now)
    hot = _find_hot(namespace, soft, snapshot, recent, now)
    urgency.observe_hot(hot, now, gap_max_s=2 * balancer.interval_s)
    _level_full_executors(balancer, soft, snapshot, recent)
    _focus_on_overfilled(balancer, soft, snapshot, now)
    if urgency.trigger is not None and soft.overloads.full:
        urgency.has_seen_full = True
    if _fill_needs_fresh_loads(balancer, soft, snapshot, now):
        urgency.wants_fresh_loads = True


def _record_fleet_change(
    namespace: NamespaceState,
    urgency: UrgencyTracker,
    snapshot: PlannerInput,
    now: float,
    at_ms: int,
) -> None:
    """Compare the open executors and the number of running shards with those of the last pass."""
    records = namespace.executors
    if urgency.members is None:  # the first pass of this term
        ages_s = {name: abs(at_ms - one.joined_at_ms) / 1000 for name, one in records.items()}
        urgency.recall_joins(ages_s, now)
    members = {
        one.name: (records[one.name].incarnation, one.capacity, one.pool)
        for one in snapshot.executors
        if one.is_open
    }
    shards = sum(len(held.keys) for held in snapshot.holdings.by_executor.values())
    urgency.observe_fleet(members, shards, now)
    urgency.focus = urgency.focus.intersection(records)  # departed executors leave it


def _level_full_executors(
    balancer: BalancerPolicy, soft: SoftState, snapshot: PlannerInput, recent: dict[str, RecentLoad]
) -> None:
    """Start to level each full executor that is due and needs it, if moves could lower its load."""
    if due := {name for name in soft.overloads.due if _needs_levelling(balancer, soft, name)}:
        for name in due.intersection(find_above_floor(balancer, snapshot.executors, recent)):
            soft.overloads.end_round(name)
            soft.balancer.urgency.start_levelling([name])


def _focus_on_overfilled(
    balancer: BalancerPolicy, soft: SoftState, snapshot: PlannerInput, now: float
) -> None:
    """After a change of the fleet, add the full executors that are far above the best to the focus.

    A departure can overfill the others, whose next relief may be a long backoff away.
    """
    urgency = soft.balancer.urgency
    if soft.overloads.full and urgency.has_changed(now):
        urgency.focus |= soft.overloads.full & _find_far_above_best(balancer, soft, snapshot)


def _fill_needs_fresh_loads(
    balancer: BalancerPolicy, soft: SoftState, snapshot: PlannerInput, now: float
) -> bool:
    """Whether an empty executor would be filled by smoothed loads that are out of date."""
    held = snapshot.holdings.by_executor
    return (
        any(one.is_open and not held[one.name].keys for one in snapshot.executors)
        and soft.balancer.urgency.has_changed(now)
        and _has_shifted(soft, snapshot, balancer)
    )


def _needs_levelling(balancer: BalancerPolicy, soft: SoftState, executor: str) -> bool:
    """Whether a full executor's round levels it, because it cannot simply shed a part."""
    overload = soft.overloads.measured(executor)
    if overload is None:
        return True  # nothing tells which executors have time left
    if has_own_marks(balancer):
        return True  # they say how far it sheds, and only a levelling follows them
    return overload.due_s >= WAIT_MAX_S  # no shard has fitted elsewhere


def _find_far_above_best(
    balancer: BalancerPolicy, soft: SoftState, snapshot: PlannerInput
) -> set[str]:
    """The executors whose smoothed load is `start_gap` above the best possible in their pool."""
    held = snapshot.holdings.by_executor
    loads = {name: RecentLoad(one.total, one.top) for name, one in held.items()}
    executors = without_vanished(soft, snapshot.executors)
    limits = {
        pool: max(floors.values()) * (1.0 + balancer.start_gap)
        for pool, floors in _utilisation_floors(executors, loads).items()
    }
    return {
        one.name
        for one in executors
        if held[one.name].total / one.capacity > limits.get(one.pool, inf)
    }


def _has_shifted(soft: SoftState, snapshot: PlannerInput, balancer: BalancerPolicy) -> bool:
    """Whether an executor's load has been far above its smoothed load for a while."""
    return balancer.smoothing_horizon_s <= _DEFAULT_HORIZON_S and any(
        (shift := soft.loads.shift(name)).age_s >= SHIFTED_MIN_S
        and shift.excess > balancer.start_gap * held.total
        for name, held in snapshot.holdings.by_executor.items()
    )


def refresh_loads(namespace: NamespaceState, soft: SoftState, now: float) -> Incremental[None]:
    """Replace the smoothed loads that are out of date.

    Those of a periodic load are kept unless an executor is saturated: they cover both phases.
    """
    urgency = soft.balancer.urgency
    urgency.wants_fresh_loads = False
    shifts = {
        name: shift.excess
        for name in namespace.executors
        if (shift := soft.loads.shift(name)).age_s >= RECENT_S
        and name not in soft.vanished.executors
    }
    if shifts:
        soft.pause_tuning(namespace, now)
    is_periodic = urgency.trigger is UrgencyTrigger.OVERLOAD and urgency.record_shifts(shifts, now)
    if is_periodic and not any(is_saturated(namespace, soft, name) for name in shifts):
        return
    for name in shifts:
        soft.loads.adopt_sample(name)
        yield 4 * len(namespace.owned(name))


def _recent(soft: SoftState, snapshot: PlannerInput, executor: str) -> RecentLoad:
    shard_loads = snapshot.holdings.by_executor[executor]
    recent = soft.loads.recent(executor) if shard_loads.keys and not snapshot.is_by_count else None
    return recent or RecentLoad(shard_loads.total, shard_loads.top)


def _find_hot(
    namespace: NamespaceState,
    soft: SoftState,
    snapshot: PlannerInput,
    recent: dict[str, RecentLoad],
    now: float,
) -> list[str]:
    """List the executors whose recent load is far above the best possible."""
    balancer = namespace.info.policy.balancer
    executors = without_vanished(soft, snapshot.executors)
    floors = _utilisation_floors(executors, recent)
    if not floors:
        return []
    best = {pool: max(by_name.values()) for pool, by_name in floors.items()}
    # A longer horizon is a request to ignore shorter shifts, such as a daily cycle.
    follows_shifts = balancer.smoothing_horizon_s <= _DEFAULT_HORIZON_S
    mark = start_mark(namespace, soft, balancer, by_count=snapshot.is_by_count) or 0.0
    excess = {
        executor.name: recent[executor.name].total / executor.capacity / best[executor.pool] - 1.0
        for executor in executors
        if follows_shifts
        and best.get(executor.pool)
        and recent[executor.name].total > mark * executor.capacity
    }
    widened = least_gaps(TUNE, namespace, soft, snapshot, now)
    gaps = {one.name: max(balancer.start_gap, widened.get(one.pool, 0.0)) for one in executors}
    return soft.balancer.urgency.find_hot(excess, gaps)


def _utilisation_floors(
    executors: tuple[PlanExecutor, ...], recent: dict[str, RecentLoad]
) -> dict[str, dict[str, float]]:
    """Return `_pool_floors` for each pool that has an open executor."""
    return {
        name: _pool_floors(pool, recent)
        for name, pool in by_pool(executors).items()
        if any(executor.is_open for executor in pool)
    }


def _pool_floors(
    executors: Sequence[PlanExecutor], recent: dict[str, RecentLoad]
) -> dict[str, float]:
    """Return the lowest utilisation that balancing can aim for on each executor.

    This is the higher of two values: the pool's mean utilisation, and the utilisation that the
    executor's heaviest shard alone would cause on the largest executor.
    """
    capacities = {executor.name: executor.capacity for executor in executors if executor.is_open}
    mean = fsum(recent[name].total for name in capacities) / fsum(capacities.values())
    largest = max(capacities.values())
    return {executor.name: max(mean, recent[executor.name].top / largest) for executor in executors}


def find_above_floor(
    balancer: BalancerPolicy, executors: tuple[PlanExecutor, ...], recent: dict[str, RecentLoad]
) -> list[str]:
    """List the executors whose utilisation moves could lower."""
    floors, tolerance = _utilisation_floors(executors, recent), 1.0 + balancer.stop_gap / 2
    return [
        executor.name
        for executor in executors
        if executor.pool in floors
        and recent[executor.name].total / executor.capacity
        > floors[executor.pool][executor.name] * tolerance
    ]
