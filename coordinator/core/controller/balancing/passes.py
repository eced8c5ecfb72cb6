"""Runs balancing passes, and decides when they must be skipped.

A pass over many shards runs one slice per controller step. Its moves are checked against the
current state before they are proposed.
"""

from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from math import fsum
from typing import Final, TypeVar

from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.controller.balancing.baseline import start_baseline
from coordinator.core.controller.balancing.capacity import update_capacity
from coordinator.core.controller.balancing.effects import measure_effects
from coordinator.core.controller.balancing.planner_input import PlannerInput, build_planner_input
from coordinator.core.controller.balancing.probes import plan_probe
from coordinator.core.controller.balancing.quiet import find_spreading, quiet_mark, water_marks
from coordinator.core.controller.balancing.refill import (
    plan_give_backs,
    refill_inputs,
    track_restart,
)
from coordinator.core.controller.balancing.urgent import (
    awaits_moves,
    awaits_urgent_moves,
    build_urgent_inputs,
    has_work,
    observe,
    urgent_inputs,
)
from coordinator.core.controller.messages import describe_move
from coordinator.core.controller.placement import chunk_placements
from coordinator.core.controller.ramp_up import FairShare, FillLimit, fill_limits
from coordinator.core.health.verdict import Signal
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import HandoffStart, Placement
from coordinator.core.planner import (
    Incremental,
    Move,
    Plan,
    PlanOptions,
    RampAllowance,
    ShardHold,
    StopReason,
    by_pool,
    find_shedding,
    list_rejections,
    plan_incrementally,
)
from coordinator.core.planner.incremental import EXECUTOR_WORK
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.balancer import BalancePass
from coordinator.core.tracking.decisions import INPUT_SHARDS_MAX, Decision, PassEntry, PlanInputs
from coordinator.core.tracking.in_flight import free_handoffs, is_pace_adaptive, moves_in_flight
from coordinator.core.tracking.pace import MovePace
from coordinator.core.tracking.soft_state import SoftState
from coordinator.core.tracking.urgency import UrgencyTrigger

T = TypeVar("T")

STALE_RATIO_MAX: Final = 0.05
"""Fine tuning stops while a larger fraction of the shards is unmeasured or stale."""

STALE_DATA: Final = "stale_data"

LISTENING: Final = "listening"
STARTS_FAILING: Final = "starts_failing"
OUTAGE_SKIPS: Final = (STARTS_FAILING, "tasks_failing", "store_failing")

SLICE_WORK: Final = 5_000
"""Work per step, in shards visited: 1 to 2 ms. A small namespace needs only one step."""


def plan_balance(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Start a pass if one is due, or advance the running one."""
    if soft.balancer.running_pass is None:
        track_restart(namespace, soft, now, at_ms)
        restart = soft.rollout.restart
        may_give_back = restart is not None and not why_stopped(namespace, soft, now, at_ms)
        if restart and may_give_back and (moves := plan_give_backs(namespace, soft, restart, now)):
            return [StartHandoffs(namespace=namespace.info.name, moves=moves, at_ms=at_ms)]
        _schedule_fill(namespace, soft, now)
        soft.balancer.postpone_for_starts(now)
        if now < soft.balancer.next_pass_at:
            _measure(soft)
            return []
        soft.balancer.next_pass_at = now + namespace.info.policy.balancer.interval_s
        soft.balancer.expire_cooldowns(now)
        _review_pace(namespace, soft, now)
        soft.exclusions.forget_old(now)
        soft.forget_retired(namespace)
        measure_effects(namespace, soft, now, at_ms)
        may_probe = why_stopped(namespace, soft, now, at_ms) in (
            "",
            STARTS_FAILING,
            "store_failing",
        )
        if may_probe and (probe := plan_probe(namespace, soft, now, at_ms)):
            return probe
        soft.stats.record_pass_start(now)
        soft.balancer.began_with_moves = moves_in_flight(namespace, soft, Cause.BALANCE) > 0
        soft.balancer.running_pass = _pass(namespace, soft, now, at_ms)
    result = _one_slice(soft.balancer.running_pass)
    if result is None:
        return []
    soft.balancer.running_pass = None
    handoffs = _finish_pass(namespace, soft, result, now, at_ms)
    soft.balancer.began_with_moves = False
    return handoffs


def _schedule_fill(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Bring the next pass forward for a new executor. A term's first pass waits for all reports."""
    if soft.rollout.has_newcomer and now >= soft.rollout.settled_at:
        soft.rollout.has_newcomer = False
        if soft.balancer.last_pass is not None:
            soft.balancer.schedule_early_pass(namespace, now)


def _review_pace(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    if soft.balancer.pace is not None and is_pace_adaptive(namespace, soft, now):
        soft.balancer.pace.expire(now)
    else:
        soft.balancer.pace = None


def _finish_pass(
    namespace: NamespaceState, soft: SoftState, result: BalancePass, now: float, at_ms: int
) -> list[Command]:
    """Record a completed pass, and return the handoffs that are still valid."""
    pace, soft.balancer.pace = soft.balancer.pace, None  # kept only while urgent moves continue
    skipped = result.skipped or why_held_up(namespace, soft, now, at_ms)
    if skipped in (*OUTAGE_SKIPS, "mixed_versions", "paused", "off"):
        soft.balancer.urgency.changed_at = now  # catch up when the hold ends
    if skipped not in ("mass_failure", "suspect_executor"):  # these would distort the baseline
        start_baseline(namespace, soft, now)
    if skipped or result.plan is None:
        soft.balancer.last_pass = BalancePass(at_ms, None, skipped)
        soft.balancer.decisions.record_pass(PassEntry(at_ms, at_ms, 1, skipped))
        soft.stats.record_pass_end(skipped, None, now)
        return []
    plan = _drop_outdated_moves(namespace, result.plan)
    soft.balancer.last_pass = BalancePass(
        at_ms, plan, rejected=result.rejected, is_by_count=result.is_by_count
    )
    is_dry = namespace.info.policy.balancer.mode is BalancerMode.DRY_RUN and not result.is_refill
    is_urgent = soft.balancer.urgency.trigger is not None or result.is_refill
    is_cut_short = plan.stop is StopReason.BUDGET or bool(plan.held_back)
    soft.balancer.is_descending = is_cut_short and not is_dry and not is_urgent
    if is_urgent and not is_dry and (plan.moves or awaits_moves(namespace, soft)):
        soft.balancer.pace = pace or MovePace()
        soft.balancer.pace.record_moves((move.key for move in plan.moves), now)
        soft.balancer.schedule_early_pass(namespace, now)
    decision = _log_decision(soft, result, plan, now, at_ms, is_dry=is_dry)
    blocked = "" if plan.blocked is None else f"{plan.blocked.executor}: {plan.blocked.reason}"
    soft.stats.record_pass_end(plan.stop.value, plan, now, is_by_count=result.is_by_count)
    soft.balancer.decisions.record_pass(
        PassEntry(at_ms, at_ms, 1, plan.stop.value, len(plan.moves), decision, blocked)
    )
    if not plan.moves or is_dry:
        return []
    shards = namespace.shards
    notes = {move.key: f"{describe_move(move)} (decision {decision})" for move in plan.moves}
    return [
        StartHandoffs(
            namespace=namespace.info.name,
            moves=tuple(
                HandoffStart(
                    placement.key,
                    shards[placement.key].epoch,
                    placement.executor,
                    Cause.BALANCE,
                    note=notes[placement.key],
                )
                for placement in batch
            ),
            at_ms=at_ms,
        )
        for batch in chunk_placements([Placement(move.key, move.target) for move in plan.moves])
    ]


def _log_decision(
    soft: SoftState, result: BalancePass, plan: Plan, now: float, at_ms: int, *, is_dry: bool
) -> str | None:
    """Log the decision and return its ID; None if the plan has no moves."""
    if result.plan is None or not plan.moves:
        return None
    kept = {move.key for move in plan.moves}
    decision = Decision(
        id=soft.balancer.decisions.new_id(at_ms),
        at_ms=at_ms,
        at=now,
        plan=result.plan,
        is_dry=is_dry,
        rejected=result.rejected,
        left_out=tuple(move.key for move in result.plan.moves if move.key not in kept),
        inputs=result.inputs,
        is_by_count=result.is_by_count,
    )
    return soft.balancer.decisions.add(decision).id


def why_held_up(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why balancing is skipped, apart from reasons that depend on loads; empty if it is not."""
    overrides_deploy = soft.balancer.urgency.trigger in (
        UrgencyTrigger.OVERLOAD,
        UrgencyTrigger.OPERATOR,
    )
    stopped = why_stopped(namespace, soft, now, at_ms)
    if stopped or overrides_deploy:
        return stopped
    if soft.rollout.is_mixed(namespace, now):
        return "mixed_versions"
    return "restarting" if soft.rollout.is_restarting(now) else ""


def why_stopped(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why all balancing is suspended, including urgent moves; empty if it is not."""
    info = namespace.info
    if info.window is not None:
        return "recovering"
    if info.policy.balancer.mode is BalancerMode.OFF:
        return "off"
    if info.pause is not None and (info.pause.until_ms is None or at_ms < info.pause.until_ms):
        return "paused"
    if not namespace.executors:
        return "no_executors"
    if info.mass_failure is not None:
        return "mass_failure"
    if soft.leases.silent(info.policy.lease_ttl_s, now):
        return "suspect_executor"
    if soft.traffic.has_failing_store(besides=soft.cut_off):
        return "store_failing"  # a move would drop keys from memory that cannot be loaded again
    if Signal.TASK in soft.verdicts.outages:
        return "tasks_failing"
    return STARTS_FAILING if Signal.START in soft.verdicts.outages else ""


def why_not_tuning(soft: SoftState, snapshot: PlannerInput, now: float) -> str:
    """Why the loads are not good enough for fine tuning; empty during an urgent rebalance."""
    if soft.balancer.urgency.trigger is not None or snapshot.is_by_count:
        return ""
    if snapshot.stale_ratio > STALE_RATIO_MAX:
        return STALE_DATA
    return LISTENING if now < soft.balancer.tuning_from else ""


def _pass(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> Incremental[BalancePass]:
    """The whole pass, in slices: a refill or an urgent plan if needed, otherwise fine tuning."""
    if soft.balancer.capacity is None or now >= soft.balancer.capacity.renew_at:
        yield from update_capacity(namespace, soft, now)
    skipped = why_stopped(namespace, soft, now, at_ms)
    if skipped:
        return BalancePass(at_ms, None, skipped)
    snapshot = (yield from build_planner_input(namespace, soft, now)).weighted()
    observe(namespace, soft, snapshot, now, at_ms)
    refill = yield from _refill(namespace, soft, snapshot, now, at_ms)
    if refill is not None:
        return refill
    options = plan_options(namespace, soft, snapshot, now)
    inputs = urgent_inputs(namespace, soft, snapshot, options, now)
    plan = None if inputs is None else (yield from _urgent_plan(namespace, soft, inputs))
    if inputs is None or plan is None:
        soft.balancer.urgency.trigger = None
        skipped = why_held_up(namespace, soft, now, at_ms) or why_not_tuning(soft, snapshot, now)
        if skipped:
            return BalancePass(at_ms, None, skipped)
        inputs = PlanInputs(snapshot.executors, snapshot.holdings, options)
        plan = yield from plan_incrementally(snapshot.executors, snapshot.holdings, options)
    soft.balancer.shedding = find_shedding(snapshot.executors, snapshot.holdings, options.marks)
    rejections = tuple(list_rejections(inputs.executors, inputs.holdings, inputs.options, plan))
    yield len(snapshot.executors) * EXECUTOR_WORK + SLICE_WORK // 2
    result = BalancePass(at_ms, plan, rejected=rejections, is_by_count=snapshot.is_by_count)
    if plan.moves and inputs.shards <= INPUT_SHARDS_MAX:
        return replace(result, inputs=inputs)
    # Free the keys in slices: a million at once take 30 ms.
    by_executor = dict(snapshot.holdings.by_executor)
    del snapshot, inputs
    while by_executor:
        yield len(by_executor.popitem()[1].keys) // 2
    return result


def _refill(
    namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput, now: float, at_ms: int
) -> Incremental[BalancePass | None]:
    """Start or continue a refill. Returns None if there is nothing to move or wait for."""
    restart = soft.rollout.restart
    if restart is None or now < restart.refill_at:
        return None
    if restart.is_giving_back or soft.rollout.is_mixed(namespace, now):
        return None
    tuning = plan_options(namespace, soft, snapshot, now)
    urgent = build_urgent_inputs(namespace, soft, snapshot, tuning, now)
    inputs = yield from refill_inputs(urgent, restart)
    plan = yield from plan_incrementally(inputs.executors, inputs.holdings, inputs.options)
    if not (has_work(plan) or awaits_moves(namespace, soft)):
        restart.end_refill(now, has_busy_shards=ShardHold.BUSY in inputs.holdings.holds.values())
        soft.balancer.shedding = frozenset()  # only the restart took them past the high mark
        return None
    kept = inputs if inputs.shards <= INPUT_SHARDS_MAX else None
    return BalancePass(at_ms, plan, inputs=kept, is_by_count=snapshot.is_by_count, is_refill=True)


def _urgent_plan(
    namespace: NamespaceState, soft: SoftState, inputs: PlanInputs
) -> Incremental[Plan | None]:
    """Start or continue an urgent rebalance.

    Returns None if there is nothing to move or wait for.
    """
    plan = yield from plan_incrementally(inputs.executors, inputs.holdings, inputs.options)
    if not (has_work(plan) or awaits_urgent_moves(namespace, soft)):
        return None
    soft.balancer.urgency.trigger = soft.balancer.urgency.trigger or UrgencyTrigger.FLEET_CHANGE
    return plan


def _measure(soft: SoftState) -> None:
    """Advance the hash baseline measurement, if one is running."""
    if (
        soft.samples.running_baseline is not None
        and (result := _one_slice(soft.samples.running_baseline)) is not None
    ):
        soft.samples.baseline, soft.samples.running_baseline = result, None


def _one_slice(slices: Incremental[T]) -> T | None:
    """Run one slice. Return the result if the computation finished."""
    done = 0
    while done < SLICE_WORK:
        try:
            done += next(slices)
        except StopIteration as end:
            result: T = end.value
            return result
    return None


def plan_options(
    namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput, now: float
) -> PlanOptions:
    """The planner's options for fine tuning now."""
    options = base_plan_options(namespace, soft, now, by_count=snapshot.is_by_count)
    return replace(options, ramps=_ramps(snapshot, fill_limits(namespace, soft, now)))


def base_plan_options(
    namespace: NamespaceState, soft: SoftState, now: float, *, by_count: bool
) -> PlanOptions:
    """`plan_options` without the ramp-up limits of new executors."""
    balancer = namespace.info.policy.balancer
    # `available` refills the budget. Use a copy, because queries call this too.
    allowed = copy(soft.balancer.budget).available(len(namespace.shards), now)
    return PlanOptions(
        # Work that a limit interrupted continues without having to reach start_gap again.
        start_gap=balancer.stop_gap if soft.balancer.is_descending else balancer.start_gap,
        stop_gap=balancer.stop_gap,
        budget=min(allowed, free_handoffs(namespace, soft)),
        per_executor=min(balancer.max_in_flight_per_executor, balancer.max_in_flight),
        load_cost=balancer.load_cost,
        quiet_mark=quiet_mark(namespace, soft, balancer, by_count=by_count),
        marks=water_marks(soft, balancer),
        spreading=find_spreading(soft, balancer),
        busy=frozenset() if soft.balancer.urgency.trigger is None else soft.balancer.urgency.busy,
    )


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


def _drop_outdated_moves(namespace: NamespaceState, plan: Plan) -> Plan:
    """Drop the moves that became invalid while the pass was running."""
    gone = {move.key for move in plan.moves if not _is_valid(namespace, move)}
    if not gone:
        return plan
    moves = (m for m in plan.moves if m.key not in gone and m.swap_with not in gone)
    return replace(plan, moves=tuple(moves))


def _is_valid(namespace: NamespaceState, move: Move) -> bool:
    shard = namespace.shards.get(move.key)
    if shard is None or shard.state is not ShardState.OWNED or shard.pin is not None:
        return False
    return shard.executor == move.source and move.target in namespace.executors
