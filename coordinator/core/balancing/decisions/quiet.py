"""Decides from which utilisation an uneven load is worth a move, and from which an alarm."""

from math import inf
from typing import Final

from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.placement.fleet_summary import Fleet, counts_shards
from coordinator.core.planner import BlockedReason, Plan, PlanExecutor, WaterMarks
from coordinator.core.planner.relief import TARGET_MAX
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacities, is_saturated
from coordinator.core.tracking.soft_state import SoftState

DEFAULT_QUIET_RATIO: Final = 0.25
"""The default quiet mark, as a fraction of a known capacity, or of `high_mark` if that is lower."""


def has_own_marks(balancer: BalancerPolicy) -> bool:
    """Whether the user has set a utilisation up to which executors keep their load."""
    return balancer.low_mark is not None or bool(balancer.quiet_mark)


def water_marks(soft: SoftState, balancer: BalancerPolicy) -> WaterMarks | None:
    """The water marks in effect under this policy. `balance now` overrides them."""
    if balancer.low_mark is None or balancer.high_mark is None or not soft.balancer.mode.uses_marks:
        return None
    return WaterMarks(balancer.high_mark, balancer.low_mark, soft.balancer.shedding)


def start_mark(
    namespace: NamespaceState, soft: SoftState, balancer: BalancerPolicy, *, by_count: bool
) -> float | None:
    """The utilisation up to which no executor starts to shed load."""
    marks = water_marks(soft, balancer)
    return marks.high if marks else quiet_mark(namespace, soft, balancer, by_count=by_count)


def quiet_mark(
    namespace: NamespaceState, soft: SoftState, balancer: BalancerPolicy, *, by_count: bool
) -> float | None:
    """The quiet mark in effect under this policy. `balance now` overrides only the default."""
    if balancer.quiet_mark is not None:
        return balancer.quiet_mark
    uses_default = soft.balancer.mode.uses_marks and balancer.low_mark is None
    if by_count or not uses_default or not has_known_capacities(namespace, soft):
        return None
    return DEFAULT_QUIET_RATIO * min(1.0, balancer.high_mark or 1.0)


def nearly_full_mark(
    namespace: NamespaceState, soft: SoftState, balancer: BalancerPolicy, *, by_count: bool
) -> float:
    """The utilisation above which an executor is nearly full; infinite if nothing tells."""
    if by_count or not has_known_capacities(namespace, soft):
        return inf
    return balancer.high_mark or TARGET_MAX


def has_nearly_full(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> bool:
    """Whether any executor's smoothed or recent load is above the `nearly_full_mark`."""
    mark = nearly_full_mark(
        namespace, soft, namespace.info.policy.balancer, by_count=fleet.is_by_count
    )
    return any(is_above(soft, one, fleet.loads[one.name], mark) for one in fleet.executors)


def is_above(soft: SoftState, executor: PlanExecutor, smoothed: float, mark: float) -> bool:
    """Whether the executor's smoothed or recent load is above this utilisation."""
    rise = max(0.0, soft.loads.shift(executor.name).excess)
    return smoothed + rise > mark * executor.capacity


def find_not_quiet(
    namespace: NamespaceState,
    soft: SoftState,
    balancer: BalancerPolicy,
    snapshot: PlannerInput,
    now: float,
) -> frozenset[str]:
    """The executors that an urgent rebalance levels fully, even below the default quiet mark.

    After a change and during a rebalance, recent load counts too, because means lag behind a rise.
    At other times a brief spike must not start a rebalance.
    """
    urgency = soft.balancer.urgency
    mark = quiet_mark(namespace, soft, balancer, by_count=snapshot.is_by_count)
    if mark is None or balancer.quiet_mark is not None:
        return frozenset()
    not_quiet = set() if urgency.trigger is None else set(urgency.not_quiet)
    uses_recent = urgency.trigger is not None or urgency.has_changed(now)
    for executor in snapshot.executors:
        name, quiet_load = executor.name, mark * executor.capacity
        recent = soft.loads.recent(name)
        has_risen = (recent and recent.total > quiet_load) or is_saturated(namespace, soft, name)
        if snapshot.holdings.by_executor[name].total > quiet_load or (has_risen and uses_recent):
            not_quiet.add(name)
    return frozenset(not_quiet)


def is_quiet(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> bool:
    """Whether any imbalance is left on purpose.

    Every executor is then at or below the `start_mark`, apart from those of dominant shards.
    """
    policy, plan = namespace.info.policy, soft.stats.plan
    mark = start_mark(namespace, soft, policy.balancer, by_count=counts_shards(policy, fleet))
    if mark is None:
        return False
    above = [
        used for one in fleet.executors if (used := fleet.loads[one.name] / one.capacity) > mark
    ]
    return not above or (
        plan is not None
        and len(above) <= len(plan.bound.dominant)
        and max(above) <= plan.bound.max * (1.0 + policy.balancer.stop_gap)
    )


def is_even_enough(namespace: NamespaceState, soft: SoftState, fleet: Fleet, plan: Plan) -> bool:
    """Whether the fleet is quiet, or no move would improve it and no executor is nearly full.

    The plan's bound cannot tell: it would split one of three equal shards between two executors.
    Nobody needs to act on the default cooldown, which soon ends.
    """
    is_cooling = plan.blocked is not None and plan.blocked.reason is BlockedReason.COOLDOWN
    ends_soon = is_cooling and namespace.info.policy.balancer.cooldown_s is None
    could_improve = plan.has_work or plan.held_back or (plan.blocked and not ends_soon)
    if could_improve or plan.needs_uncordon or has_nearly_full(namespace, soft, fleet):
        return is_quiet(namespace, soft, fleet)
    return True
