"""Decides which executors an urgent rebalance is for: its focus.

A large fleet nearly always has an executor that is hot or new. If each of them made the balancer
level all others, it would follow every drift of the load, without a budget or a cooldown. So a
rebalance is only for the executors that caused it. The others just give them shards or take theirs.

An executor leaves the focus once it is level. Noisy loads are never all level at the same moment,
so a rebalance that waited for that moment would not end.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import fsum

from coordinator.core.controller.balancing.planner_input import PlannerInput
from coordinator.core.model.policy import BalanceBy, BalancerPolicy
from coordinator.core.planner import Plan, PlanExecutor, by_pool, find_evening_pools
from coordinator.core.planner.idle import find_uneven_counts
from coordinator.core.tracking.balancing.decisions import PlanInputs
from coordinator.core.tracking.balancing.modes import LEVEL, LEVEL_HOT, Mode
from coordinator.core.tracking.soft_state import SoftState


def find_focus(
    mode: Mode, soft: SoftState, snapshot: PlannerInput, now: float
) -> frozenset[str] | None:
    """The executors that a plan in this mode is for; None for all."""
    focus = soft.balancer.focus_in(mode, now)
    if focus is None or snapshot.is_by_count:  # counts have no noise to follow
        return None
    return focus | find_underused(soft, snapshot, now)


def narrow_focus(
    mode: Mode,
    soft: SoftState,
    policy: BalancerPolicy,
    inputs: PlanInputs,
    plan: Plan,
    *,
    now: float,
) -> None:
    """After a plan of a rebalance, keep the executors that still need moves."""
    urgency, executors, options = soft.balancer.urgency, inputs.executors, inputs.options
    urgency.evening_pools = find_evening_pools(executors, inputs.holdings, options, plan)
    finished = plan.levelled
    # Counts are evened out after the loads, and may also wait for a deploy or another mode.
    wants_counts = policy.by is not BalanceBy.LOAD and (mode is LEVEL or urgency.has_changed(now))
    has_evened = options.evens_counts and not plan.has_work and not soft.balancer.began_with_moves
    if wants_counts and (urgency.has_changed(now) or not has_evened):
        # Soon after a change, an executor that is far from its share of shards stays even if this
        # plan has no move. The others give it tasks only once they have become quiet.
        pools = frozenset() if has_evened else urgency.evening_pools
        options = replace(options, evening_pools=pools)
        finished -= find_uneven_counts(executors, inputs.holdings, options)
    urgency.focus = frozenset(one.name for one in executors if options.is_for(one.name)) - finished
    if mode is not LEVEL_HOT:
        urgency.wants_all = False


def find_underused(soft: SoftState, snapshot: PlannerInput, now: float) -> set[str]:
    """The open executors that are empty, or have under half their share of both shards and load.

    This finds the unfinished work of a previous leader. Executors at a ceiling do not count.
    """
    trusts_loads = now >= soft.balancer.tuning_from
    ratio = 0.5 if trusts_loads else 0.0
    pools = by_pool(snapshot.executors).values()
    return {name for pool in pools for name in _below_share(snapshot, pool, ratio)}


def _below_share(snapshot: PlannerInput, pool: Sequence[PlanExecutor], ratio: float) -> list[str]:
    limits, held = snapshot.holdings.limits, snapshot.holdings.by_executor
    sizes = {
        one.name: one.capacity
        for one in pool
        if one.is_open
        and (limits is None or limits.usage[one.name].largest_fit >= limits.default_memory)
    }
    capacity = fsum(sizes.values())
    shards = sum(len(held[name].keys) for name in sizes)
    load = fsum(held[name].total for name in sizes)
    return [
        name
        for name, size in sizes.items()
        if len(held[name].keys) <= ratio * shards * size / capacity
        and held[name].total <= ratio * load * size / capacity
    ]
