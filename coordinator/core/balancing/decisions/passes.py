"""Runs balancing passes.

A pass over many shards runs one slice per controller step. Its moves are checked against the
current state before they are proposed.
"""

from dataclasses import replace
from itertools import filterfalse
from typing import Final

from coordinator.core.balancing.decisions.baseline import start_baseline
from coordinator.core.balancing.decisions.capacity import update_capacity
from coordinator.core.balancing.decisions.decide import (
    OUTAGE_SKIPS,
    STARTS_FAILING,
    Choice,
    decide,
    expects_loads,
    read_facts,
    why_stopped,
)
from coordinator.core.balancing.decisions.effects import measure_effects
from coordinator.core.balancing.decisions.focus import narrow_focus
from coordinator.core.balancing.decisions.least_gap import weigh_moves
from coordinator.core.balancing.decisions.options import inputs_for
from coordinator.core.balancing.decisions.planner_input import PlannerInput, build_planner_input
from coordinator.core.balancing.decisions.probes import plan_probe
from coordinator.core.balancing.decisions.refill import plan_give_backs, track_restart
from coordinator.core.balancing.decisions.relief import record_relief
from coordinator.core.balancing.decisions.urgent import observe, refresh_loads
from coordinator.core.balancing.decisions.vanished import observe_vanished_loads
from coordinator.core.balancing.trackers.decisions import (
    INPUT_SHARDS_MAX,
    Decision,
    PassEntry,
    PlanInputs,
)
from coordinator.core.balancing.trackers.modes import REFILL, RELIEF, TUNE, Mode
from coordinator.core.balancing.trackers.pace import MovePace
from coordinator.core.balancing.trackers.state import BalancePass
from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.messages import describe_move
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import HandoffStart, Placement
from coordinator.core.placement.executor_choice import chunk_placements
from coordinator.core.planner import (
    BlockedReason,
    Incremental,
    Move,
    Plan,
    ShardHold,
    StopReason,
    find_shedding,
    list_rejections,
    plan_incrementally,
)
from coordinator.core.planner.incremental import EXECUTOR_WORK
from coordinator.core.planner.rebalance import BLOCKED_BY_WEIGHT
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.in_flight import (
    has_balancing_moves,
    is_pace_adaptive,
)
from coordinator.core.tracking.soft_state import SoftState

SLICE_WORK: Final = 5_000
"""Work per step, in shards visited: 1 to 2 ms. A small namespace needs only one step."""


def plan_balance(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Start a pass if one is due, or advance the running one."""
    if soft.balancer.running_pass is None:
        soft.balancer.failed_moves.review(namespace, now)
        track_restart(namespace, soft, now, at_ms)
        restart = soft.rollout.restart
        may_give_back = restart is not None and not why_stopped(namespace, soft, now, at_ms)
        if restart and may_give_back and (moves := plan_give_backs(namespace, soft, restart, now)):
            return [StartHandoffs(namespace=namespace.info.name, moves=moves, at_ms=at_ms)]
        _schedule_fill(namespace, soft, now)
        _schedule_relief(namespace, soft, now)
        soft.balancer.postpone_for_starts(now)
        if now < soft.balancer.next_pass_at:
            _measure(soft)
            return []
        soft.balancer.next_pass_at = now + namespace.info.policy.balancer.interval_s
        soft.balancer.has_unseen_change = False
        soft.balancer.expire_cooldowns(now)
        soft.balancer.churn.count_ended_moves(namespace, now)
        _review_pace(namespace, soft, now)
        soft.exclusions.forget_old(now)
        soft.forget_retired(namespace)
        measure_effects(namespace, soft, now, at_ms)
        stopped = why_stopped(namespace, soft, now, at_ms)
        may_probe = stopped in ("", STARTS_FAILING, "store_failing")
        if may_probe and (probe := plan_probe(namespace, soft, now, at_ms)):
            return probe
        soft.stats.record_pass_start(now)
        soft.balancer.began_with_moves = has_balancing_moves(namespace, soft, now)
        soft.balancer.running_pass = _pass(namespace, soft, now, at_ms)
    result = _one_slice(soft.balancer.running_pass)
    if result is None:
        return []
    soft.balancer.running_pass = None
    return _finish_pass(namespace, soft, result, now, at_ms)


def continue_balance(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Advance the running pass, or else the comparison with hashing.

    `plan_balance` would also look for new work before each slice, which reads every executor.
    """
    if soft.balancer.running_pass is not None:
        return plan_balance(namespace, soft, now, at_ms)
    _measure(soft)
    return []


def _schedule_fill(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Bring the next pass forward for a new executor.

    A term's first pass waits for all reports, unless they could add nothing: this leader has placed
    every shard itself, and expects no loads.
    """
    if soft.rollout.has_newcomer and now >= soft.rollout.settled_at and not soft.key_lists.unread:
        soft.rollout.has_newcomer = False
        began_empty = soft.balancer.urgency.shards == 0
        needs_reports = not began_empty or expects_loads(namespace, soft)
        if soft.balancer.last_pass is not None or not needs_reports:
            soft.balancer.schedule_early_pass(namespace, now)


def _schedule_relief(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Bring the next pass forward for an executor that has just become due to shed load."""
    if soft.overloads.wants_pass:
        soft.overloads.wants_pass = False
        soft.balancer.schedule_early_pass(namespace, now, interval_s=0.0)


def _review_pace(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    if soft.balancer.pace is not None and is_pace_adaptive(namespace, soft, now):
        soft.balancer.pace.expire(now)
    else:
        soft.balancer.pace = None


def _finish_pass(
    namespace: NamespaceState, soft: SoftState, result: BalancePass, now: float, at_ms: int
) -> list[Command]:
    """Record a completed pass, and return the handoffs that are still valid."""
    pace = soft.balancer.pace
    if not soft.overloads.is_between_rounds:
        soft.balancer.pace = None  # kept only while urgent moves continue
    skipped = result.skipped or decide(namespace, soft, now, at_ms).why_not(result.mode)
    if skipped in (*OUTAGE_SKIPS, "mixed_versions", "paused", "off"):
        soft.balancer.urgency.record_hold(now)
    if skipped not in ("mass_failure", "suspect_executor"):  # these would distort the baseline
        start_baseline(namespace, soft, now)
    if skipped or result.plan is None:
        soft.balancer.last_pass = BalancePass(at_ms, None, skipped)
        soft.balancer.decisions.record_pass(PassEntry(at_ms, at_ms, 1, skipped))
        soft.stats.record_pass_end(skipped, None, now)
        return []
    plan = _drop_outdated_moves(namespace, result.plan)
    soft.balancer.last_pass = replace(result, plan=plan, inputs=None)
    is_dry_run = namespace.info.policy.balancer.mode is BalancerMode.DRY_RUN
    is_dry, is_urgent = is_dry_run and not result.mode.restores_placement, result.mode.is_urgent
    is_cut_short = plan.stop is StopReason.BUDGET or bool(plan.held_back)
    soft.balancer.is_descending = is_cut_short and not is_dry and not is_urgent
    if is_urgent and not is_dry and (plan.moves or soft.balancer.began_with_moves):
        soft.balancer.pace = pace or MovePace()
        soft.balancer.pace.is_relief |= result.mode is RELIEF
        # Too many starts at once may have caused a backoff, although each of them looked quick.
        timed = (m.key for m in plan.moves if not soft.exclusions.was_backed_off(m.target))
        soft.balancer.pace.record_moves(timed, now)
        until = now + namespace.info.policy.heartbeat_interval_s
        soft.balancer.pace.record_targets((move.target for move in plan.moves), until)
        soft.balancer.schedule_early_pass(namespace, now)
    decision = _log_decision(soft, result, plan, now, at_ms, is_dry=is_dry)
    blocked = "" if plan.blocked is None else f"{plan.blocked.executor}: {plan.blocked.reason}"
    soft.stats.record_pass_end(plan.stop.value, plan, now, is_by_count=result.is_by_count)
    soft.balancer.decisions.record_pass(
        PassEntry(at_ms, at_ms, 1, plan.stop.value, len(plan.moves), decision, blocked)
    )
    if not plan.moves or is_dry:
        return []
    soft.balancer.churn.pending.update(result.churn)
    if result.mode is RELIEF:
        record_relief(namespace, soft, plan, now)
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


def _pass(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> Incremental[BalancePass]:
    """The whole pass, in slices: a refill or an urgent plan if needed, otherwise fine tuning."""
    if soft.balancer.capacity is None or now >= soft.balancer.capacity.renew_at:
        yield from update_capacity(namespace, soft, now)
    yield from observe_vanished_loads(namespace, soft, now)  # placement needs it in any case
    skipped = why_stopped(namespace, soft, now, at_ms)
    if skipped:
        return BalancePass(at_ms, None, skipped)
    snapshot = (yield from build_planner_input(namespace, soft, now)).weighted()
    observe(namespace, soft, snapshot, now, at_ms)
    if soft.balancer.urgency.wants_fresh_loads:
        yield from refresh_loads(namespace, soft, now)
        snapshot = (yield from build_planner_input(namespace, soft, now)).weighted()
    soft.balancer.facts = read_facts(soft, snapshot, now)
    choice = decide(namespace, soft, now, at_ms)
    planned = yield from _first_plan(namespace, soft, snapshot, choice, now)
    if planned is None:
        if not choice.stopped:
            soft.balancer.urgency.end_rebalance(now)
        return BalancePass(at_ms, None, choice.why_not(TUNE))
    mode, inputs, plan = planned
    if mode is TUNE and not plan.has_work and namespace.cordons:
        needs_uncordon = yield from _needs_uncordon(namespace, inputs, plan)
        plan = replace(plan, needs_uncordon=needs_uncordon)
    result = BalancePass(at_ms, plan, is_by_count=snapshot.is_by_count, mode=mode)
    if plan.moves and mode.follows_load and not snapshot.is_by_count:
        result = replace(result, churn=weigh_moves(inputs, plan.moves))
    if mode not in (REFILL, RELIEF):  # these only interrupt the rebalance in progress
        _record_progress(soft, snapshot, mode, inputs, now)
        rejected = list_rejections(inputs.executors, inputs.holdings, inputs.options, plan)
        result = replace(result, rejected=tuple(rejected))
        yield len(snapshot.executors) * EXECUTOR_WORK + SLICE_WORK // 2
    if plan.moves and inputs.shards <= INPUT_SHARDS_MAX:
        return replace(result, inputs=inputs)
    # Free the keys in slices: a million at once take 30 ms.
    by_executor = dict(snapshot.holdings.by_executor)
    del snapshot, inputs, planned
    while by_executor:
        yield len(by_executor.popitem()[1].keys) // 2
    return result


def _record_progress(
    soft: SoftState, snapshot: PlannerInput, mode: Mode, inputs: PlanInputs, now: float
) -> None:
    """Keep what the next pass needs to continue this one's work."""
    urgency, options = soft.balancer.urgency, inputs.options
    soft.balancer.shedding = find_shedding(snapshot.executors, snapshot.holdings, options.marks)
    if mode is TUNE:
        urgency.end_rebalance(now)
    else:
        urgency.trigger = mode.trigger


def _first_plan(
    namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput, choice: Choice, now: float
) -> Incremental[tuple[Mode, PlanInputs, Plan] | None]:
    """Plan in the first mode that has something to move or to wait for."""
    withheld = None
    for mode in filterfalse(choice.why_not, (*choice.urgent, TUNE)):
        inputs = yield from inputs_for(mode, namespace, soft, snapshot, now)
        plan = yield from plan_incrementally(inputs.executors, inputs.holdings, inputs.options)
        awaits_moves = soft.balancer.began_with_moves and soft.balancer.has_begun(mode)
        if mode.has_focus and (plan.has_work or soft.balancer.has_begun(mode)):
            narrow_focus(mode, soft, namespace.info.policy.balancer, inputs, plan, now=now)
        if plan.has_work or awaits_moves or mode is TUNE:
            return mode, inputs, plan
        if plan.blocked is not None and plan.blocked.reason is BlockedReason.MEMORY:
            withheld = mode, inputs, plan  # operators must see this while fine tuning waits
        if mode is REFILL and soft.rollout.restart is not None:
            has_busy_shards = ShardHold.BUSY in inputs.holdings.holds.values()
            soft.rollout.restart.end_refill(now, has_busy_shards=has_busy_shards)
            soft.balancer.shedding = frozenset()  # only the restart took them past the high mark
    return withheld


def _needs_uncordon(namespace: NamespaceState, inputs: PlanInputs, plan: Plan) -> Incremental[bool]:
    """Whether fine tuning would find a move without the cordons of operators.

    A plan compares each executor only with the open ones, so it calls a fleet level whose cold
    executors are all cordoned. The loads alone cannot tell either: some fleets are always uneven.
    """
    cordoned: set[str] = set()
    for record in namespace.executors.values():
        cordon = namespace.cordon_of(record)
        if cordon is not None and not cordon.is_automatic and not namespace.is_draining(record):
            cordoned.add(record.id)
    yield len(namespace.executors) * EXECUTOR_WORK
    if not cordoned:
        return False
    opened = [
        replace(one, is_open=True) if one.name in cordoned else one for one in inputs.executors
    ]
    options = replace(inputs.options, budget=0)  # the search then ends at its first step
    trial = yield from plan_incrementally(opened, inputs.holdings, options)
    # If the useful shards are pinned or held as well, the trial is newly blocked by that.
    is_held = trial.blocked is not None and trial.blocked.reason not in BLOCKED_BY_WEIGHT
    return trial.has_work or (is_held and plan.blocked is None)


def _measure(soft: SoftState) -> None:
    """Advance the hash baseline measurement, if one is running."""
    if (
        soft.samples.running_baseline is not None
        and (result := _one_slice(soft.samples.running_baseline)) is not None
    ):
        soft.samples.baseline, soft.samples.running_baseline = result, None


def _one_slice[T](slices: Incremental[T]) -> T | None:
    """Run one slice. Return the result if the computation finished."""
    done = 0
    while done < SLICE_WORK:
        try:
            done += next(slices)
        except StopIteration as end:
            result: T = end.value
            return result
    return None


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
