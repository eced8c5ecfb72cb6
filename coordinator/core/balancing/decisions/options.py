"""Turns a mode and the policy into the planner's input."""

from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from itertools import filterfalse
from math import fsum

from coordinator.core.balancing.decisions.focus import find_focus
from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.memory_room import limit_by_memory
from coordinator.core.balancing.decisions.obstacles import applies
from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.decisions.quiet import (
    find_not_quiet,
    has_own_marks,
    nearly_full_mark,
    quiet_mark,
    water_marks,
)
from coordinator.core.balancing.decisions.relief import relief_inputs
from coordinator.core.balancing.decisions.targets import close_unfit_targets, find_overloaded
from coordinator.core.balancing.trackers.decisions import PlanInputs
from coordinator.core.balancing.trackers.modes import LEVEL_HOT, OPERATOR, Mode
from coordinator.core.model.policy import EXECUTOR_LIMIT, TOTAL_LIMIT, BalanceBy, BalancerPolicy
from coordinator.core.placement.ramp_up import FairShare, FillLimit, fill_limits
from coordinator.core.planner import (
    BlockedReason,
    Incremental,
    PlanOptions,
    RampAllowance,
    ShardHold,
    by_pool,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.in_flight import free_handoffs, is_fixed, recent_moves
from coordinator.core.tracking.soft_state import SoftState


def options_for(
    mode: Mode,
    namespace: NamespaceState,
    soft: SoftState,
    now: float,
    *,
    by_count: bool,
    policy: BalancerPolicy | None = None,
) -> PlanOptions:
    """The options that need no snapshot. `policy` defaults to that of the namespace."""
    policy, state = policy or namespace.info.policy.balancer, soft.balancer
    extra = state.extra_moves if mode.is_urgent else 0
    budget = free_handoffs(namespace, soft, extra, now)
    per_executor = policy.max_in_flight_per_executor
    if not is_fixed(EXECUTOR_LIMIT, namespace, soft):
        per_executor += extra
    if is_fixed(TOTAL_LIMIT, namespace, soft):
        per_executor = min(per_executor, policy.max_in_flight)
    if policy.budget_caps_all or not mode.is_urgent:
        # `available` refills the budget. Use a copy, because queries call this too.
        budget = min(budget, copy(state.budget).available(len(namespace.shards), now))
    start_gap = 0.0 if state.has_begun(mode) else policy.start_gap
    if state.is_descending and not mode.is_urgent:
        start_gap = policy.stop_gap
    # Even light tasks are spread, or one crash would stop them all. Web users would notice a move.
    spreading = frozenset(soft.reports.task_runners if policy.quiet_mark is None else ())
    # If a deploy continues, the next executor to leave fills the empty one without extra moves.
    awaits_deploy = bool(spreading) and now < soft.rollout.settled_at
    vanished, is_on_trial = soft.vanished, state.failed_moves.is_on_trial
    options = PlanOptions(
        is_urgent=mode.is_urgent,
        start_gap=start_gap,
        stop_gap=_stop_gap(mode, soft, policy, now, by_count=by_count),
        budget=budget,
        budget_reason=BlockedReason.FAILED_STOP if is_on_trial else BlockedReason.BUDGET,
        per_executor=per_executor,
        load_cost=policy.load_cost,
        quiet_mark=quiet_mark(namespace, soft, policy, by_count=by_count),
        nearly_full_mark=nearly_full_mark(namespace, soft, policy, by_count=by_count),
        marks=water_marks(soft, policy),
        # Fine tuning can wait until a loss is confirmed or has ended.
        last_resorts=vanished.confirmed if mode.is_urgent else frozenset(vanished.executors),
        spreading=spreading,
        not_quiet=state.urgency.not_quiet if state.mode.is_urgent else frozenset(),
        evens_counts=mode.evens_counts and not awaits_deploy and policy.by is not BalanceBy.LOAD,
        count_gap=0.0 if mode.restores_placement else policy.start_gap,
        evening_pools=state.urgency.evening_pools,
    )
    return replace(options, quiet_mark=None, marks=None) if mode.restores_placement else options


def _stop_gap(
    mode: Mode, soft: SoftState, policy: BalancerPolicy, now: float, *, by_count: bool
) -> float:
    if by_count and mode.is_urgent:
        return 0.0  # counts have no noise
    urgency = soft.balancer.urgency
    is_only_hot = mode is LEVEL_HOT and not urgency.has_seen_full and not urgency.has_changed(now)
    if is_only_hot and not has_own_marks(policy):
        # A short sample shows which executor is hot, but is too noisy to level a fleet closely.
        return policy.start_gap
    return policy.stop_gap


def inputs_for(
    mode: Mode, namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput, now: float
) -> Incremental[PlanInputs]:
    """The whole input of a plan in this mode."""
    options = options_for(mode, namespace, soft, now, by_count=snapshot.is_by_count)
    options = replace(
        options,
        ramps=_ramps(snapshot, fill_limits(namespace, soft, now)),
        least_gaps=least_gaps(mode, namespace, soft, snapshot, now),
        focus=find_focus(mode, soft, snapshot, now),
        overloaded=find_overloaded(mode, soft, snapshot, namespace.info.policy.balancer.high_mark),
    )
    holdings, restart = snapshot.holdings, soft.rollout.restart
    executors = close_unfit_targets(mode, soft, snapshot.executors, now)
    if mode is not OPERATOR:
        limited = limit_by_memory(soft, PlanInputs(executors, holdings, options))
        executors, options = limited.executors, limited.options
    if not mode.is_urgent:
        return PlanInputs(executors, holdings, options)
    not_quiet = find_not_quiet(namespace, soft, namespace.info.policy.balancer, snapshot, now)
    draining = {record.id for record in soft.roster.refreshed(namespace).draining}
    executors = tuple(executor for executor in executors if executor.name not in draining)
    if recent := recent_moves(EXECUTOR_LIMIT, namespace, soft, now):
        executors = tuple(
            replace(one, in_flight=recent[one.name]) if recent[one.name] > one.in_flight else one
            for one in executors
        )
    holds = {k: hold for k, hold in holdings.holds.items() if applies(hold, mode, namespace, k)}
    if mode.restores_placement and restart is not None:
        for owned in holdings.by_executor.values():
            stayed = filterfalse(restart.displaced.__contains__, owned.keys)
            holds.update(dict.fromkeys(stayed, ShardHold.PINNED))  # for this plan only
            yield len(owned.keys)
    inputs = PlanInputs(
        executors, replace(holdings, holds=holds), replace(options, not_quiet=not_quiet)
    )
    if mode.is_relief:
        return (yield from relief_inputs(namespace, soft, inputs, by_count=snapshot.is_by_count))
    return inputs


def _ramps(snapshot: PlannerInput, limits: Mapping[str, FillLimit]) -> dict[str, RampAllowance]:
    """How much each newly joined executor may receive now."""
    by_executor = snapshot.holdings.by_executor
    fair = {
        name: FairShare.of(
            fsum(by_executor[executor.name].total for executor in pool),
            sum(len(by_executor[executor.name].keys) for executor in pool),
            pool,
        )
        for name, pool in by_pool(snapshot.executors).items()
    }
    return {
        name: fair[executor.pool].ramp(
            executor, limits[name], by_executor[name].total, len(by_executor[name].keys)
        )
        for executor in snapshot.executors
        if (name := executor.name) in limits
    }
