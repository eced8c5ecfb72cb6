"""Decides which executors an urgent rebalance is for: its focus.

A large fleet nearly always has an executor that is hot or new. If each of them made the balancer
level all others, it would follow every drift of the load, without a budget or a cooldown. So a
rebalance is only for the executors that caused it. The others just give them shards or take theirs.

An executor leaves the focus once it is level. Noisy loads are never all level at the same moment,
so a rebalance that waited for that moment would not end.

Other executors give only to those of the focus that are below their share. Otherwise a colder
executor would take the shards that an added one needs.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import fsum

from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.decisions.targets import without_vanished
from coordinator.core.balancing.trackers.decisions import PlanInputs
from coordinator.core.balancing.trackers.modes import LEVEL, LEVEL_HOT, Mode
from coordinator.core.model.policy import BalanceBy, BalancerPolicy
from coordinator.core.planner import Plan, PlanExecutor, by_pool, find_evening_pools
from coordinator.core.planner.idle import find_uneven_counts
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
    evening_pools = find_evening_pools(executors, inputs.holdings, options, plan)
    has_evened = options.evens_counts and not plan.has_work and not soft.balancer.began_with_moves
    # Counts are evened out after the loads, so a level executor may still need moves. Soon after a
    # change, that holds in any mode, and even if this plan found none: the moves may wait for a
    # deploy, or for the other executors to become quiet.
    awaits_counts = urgency.has_changed(now) or (mode is LEVEL and not has_evened)
    finished = plan.levelled
    if awaits_counts and policy.by is not BalanceBy.LOAD:
        unfinished = replace(options, evening_pools=frozenset() if has_evened else evening_pools)
        finished -= find_uneven_counts(executors, inputs.holdings, unfinished)
    focus = frozenset(one.name for one in executors if options.is_for(one.name))
    urgency.record_plan(focus - finished, evening_pools, was_only_for_hot=mode is LEVEL_HOT)


def find_underused(soft: SoftState, snapshot: PlannerInput, now: float) -> set[str]:
    """The open executors that are empty, or have under half their share of both shards and load.

    This finds the unfinished work of a previous leader. Executors at a ceiling do not count.
    """
    trusts_loads = now >= soft.balancer.tuning_from
    ratio = 0.5 if trusts_loads else 0.0
    pools = by_pool(without_vanished(soft, snapshot.executors)).values()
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
