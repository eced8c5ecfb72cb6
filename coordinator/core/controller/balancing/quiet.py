"""Decides which executors have so little load that levelling it is not worth a move."""

from typing import Final

from coordinator.core.controller.balancing.planner_input import PlannerInput
from coordinator.core.controller.fleet import Fleet, counts_shards
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.planner import WaterMarks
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


def find_busy(
    namespace: NamespaceState,
    soft: SoftState,
    balancer: BalancerPolicy,
    snapshot: PlannerInput,
    now: float,
) -> frozenset[str]:
    """The executors that an urgent rebalance levels fully, even below the default quiet mark.

    After a change or an overload, recent load counts too, because means lag behind a rise. At other
    times a brief spike must not start a rebalance.
    """
    urgency = soft.balancer.urgency
    mark = quiet_mark(namespace, soft, balancer, by_count=snapshot.is_by_count)
    if mark is None or balancer.quiet_mark is not None:
        return frozenset()
    busy = set() if urgency.trigger is None else set(urgency.busy)
    for executor in snapshot.executors:
        name, quiet_load = executor.name, mark * executor.capacity
        recent = soft.loads.recent(name)
        has_risen = (recent and recent.total > quiet_load) or is_saturated(namespace, soft, name)
        if snapshot.holdings.by_executor[name].total > quiet_load or (
            has_risen and urgency.has_changed(now)
        ):
            busy.add(name)
    return frozenset(busy)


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
