"""Widens the gap that is worth a move while the balancer keeps moving load.

Under bursty load, a small gap that is closed opens again minutes later, and each move restarts a
shard. The loads of one moment cannot show that, but the balancer's own moves do. So the more load
has moved lately, the more a move must gain. A gap that followed the noise of the loads instead
would keep a lasting imbalance in a noisy fleet for ever. This one narrows when the moves stop.

An imbalance is harmless only while executors have room for it. So the gap shrinks as a pool gets
busy, and a pool with a nearly full executor is balanced by the policy's gaps alone.

The least gap is the smaller of `start_gap * moved part / 0.3` and `(high_mark or 0.75) / recent
utilisation - 1`. The capacity advice ignores it, as does a preview with its own gaps or another
fleet, because they ask what balancing can achieve.
"""

from collections.abc import Mapping, Sequence
from math import fsum, inf
from typing import Final

from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.decisions.quiet import has_own_marks, is_above
from coordinator.core.balancing.trackers.churn import PendingMove
from coordinator.core.balancing.trackers.decisions import PlanInputs
from coordinator.core.balancing.trackers.modes import LEVEL_HOT, TUNE, Mode
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.planner import Move, PlanExecutor, by_pool
from coordinator.core.planner.relief import TARGET_MAX
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacity
from coordinator.core.tracking.soft_state import SoftState

USUAL_RATIO: Final = 0.3
"""When this part of a pool's load has moved lately, its least gap is `start_gap`."""

TOLERATED_MAX: Final = 0.75
"""Without a `high_mark`, a pool's utilisation times one plus its least gap stays below this."""


def least_gaps(
    mode: Mode,
    namespace: NamespaceState,
    soft: SoftState,
    fleet: PlannerInput | Fleet,
    now: float,
    *,
    policy: BalancerPolicy | None = None,
) -> dict[str, float]:
    """The least gap of each pool in which it exceeds `stop_gap`.

    `policy` defaults to that of the namespace.
    """
    policy, urgency = policy or namespace.info.policy.balancer, soft.balancer.urgency
    is_optional = mode is TUNE or (mode is LEVEL_HOT and not urgency.has_seen_full)
    # After a change of the fleet, any mode may be the one that fills an added executor.
    if not is_optional or urgency.has_changed(now) or fleet.is_by_count or has_own_marks(policy):
        return {}
    gaps, loads = {}, fleet.loads
    for name, pool in by_pool(fleet.executors).items():
        gap = policy.start_gap * soft.balancer.churn.moved_ratio(name, now) / USUAL_RATIO
        if gap > policy.stop_gap and any(loads[executor.name] for executor in pool):
            gaps[name] = min(gap, _widest_gap(namespace, soft, pool, loads, policy.high_mark))
    return {name: gap for name, gap in gaps.items() if gap > policy.stop_gap}


def _widest_gap(
    namespace: NamespaceState,
    soft: SoftState,
    pool: Sequence[PlanExecutor],
    loads: Mapping[str, float],
    high_mark: float | None,
) -> float:
    """The gap for which the pool has room; infinite if nothing tells how busy it is."""
    used = capacity = 0.0
    for executor in pool:
        name = executor.name
        if name not in namespace.executors or not (executor.is_open or loads[name]):
            continue
        is_known = high_mark is not None or has_known_capacity(namespace, soft, name)
        is_nearly_full = is_known and is_above(soft, executor, loads[name], high_mark or TARGET_MAX)
        if is_nearly_full or name in soft.overloads.full:
            return 0.0
        overload, recent = soft.overloads.measured(name), soft.loads.recent(name)
        by_time = overload.used * executor.capacity if overload else 0.0
        by_load = recent.total if is_known and recent and loads[name] else 0.0
        if is_known or overload:
            used += max(by_time, by_load)
            capacity += executor.capacity
    return (high_mark or TOLERATED_MAX) * capacity / used - 1.0 if used else inf


def weigh_moves(inputs: PlanInputs, moves: Sequence[Move]) -> dict[str, PendingMove]:
    """Describe a plan's moves for `Churn.pending`."""
    held = inputs.holdings.by_executor
    pool_of = {executor.name: executor.pool for executor in inputs.executors}
    totals = {
        name: fsum(held[executor.name].total for executor in pool)
        for name, pool in by_pool(inputs.executors).items()
    }
    return {
        move.key: PendingMove(move.target, pool, move.load / totals[pool])
        for move in moves
        if totals[pool := pool_of[move.target]]
    }
