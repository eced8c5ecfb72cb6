"""Converts balancer state, plans and decisions to their response schemas."""

from collections.abc import Iterable
from math import ceil
from typing import Final

from coordinator.api.dispatch.context import AppContext, timestamp
from coordinator.api.schemas.balance import PassView
from coordinator.api.schemas.plans import PlanExecutorView
from coordinator.core import messages
from coordinator.core.balancing.trackers.decisions import Decision, PassEntry, PlanInputs
from coordinator.core.balancing.trackers.state import BalancePass
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import (
    BlockedExecutor,
    FleetStats,
    Move,
    Plan,
    PlanExecutor,
    PlanOptions,
    Rejection,
    ScenarioResult,
    StopReason,
)
from coordinator.core.planner.capacity import is_within
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.holds import list_holds, remedy
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import (
    CapacityRow,
    DecisionView,
    FleetView,
    HoldView,
    PassRow,
    PauseView,
    PlannedMove,
    PlanView,
    RealisedView,
    RejectedMove,
)

LISTED_MAX: Final = 100  # Responses truncate lists of moves and shards to this length.


def pause_view(namespace: NamespaceState, at_ms: int) -> PauseView | None:
    """Describe the active pause. An expired pause can still be stored, and is ignored."""
    pause = namespace.info.pause
    if pause is None or (pause.until_ms is not None and pause.until_ms <= at_ms):
        return None
    until = None if pause.until_ms is None else timestamp(pause.until_ms)
    return PauseView(reason=pause.reason, by=pause.by, since=timestamp(pause.since_ms), until=until)


def hold_views(namespace: NamespaceState, soft: SoftState, app: AppContext) -> list[HoldView]:
    """List the current holds of a namespace."""
    name, now = namespace.info.name, app.clock.monotonic()
    fleet = build_fleet(namespace, soft, now)
    return _restart_holds(name, app.leader.restart_checks.restart_hold_s(name)) + [
        HoldView(
            namespace=name,
            kind=hold.kind,
            reason=hold.reason,
            message=hold.message,
            remedy=remedy(name, hold.reason, hold.names),
            needs_attention=hold.needs_attention,
            severity=hold.severity,
            retry_in_s=hold.retry_in_s,
        )
        for hold in list_holds(namespace, soft, fleet, now, app.clock.wall_ms())
    ]


def _restart_holds(namespace: str, left_s: float) -> list[HoldView]:
    if not left_s:
        return []
    hold = HoldView(
        namespace=namespace,
        kind="restart",
        reason="restart",
        message=f"All nodes restarted, so starts, moves and drains wait {ceil(left_s)} s more.",
        remedy="It ends by itself, one lease after the restart.",
        needs_attention=False,
        severity=Severity.INFO,
        retry_in_s=left_s,
    )
    return [hold]


def pass_view(last_pass: BalancePass, saturated: tuple[str, ...]) -> PassView:
    """Describe the latest balancing pass, given the currently saturated executors."""
    plan = last_pass.plan
    stopped = plan.stop.value if plan else last_pass.skipped
    return PassView(
        at=timestamp(last_pass.at_ms),
        moves=len(plan.moves) if plan else 0,
        moved=[_move_view(move) for move in plan.moves[:LISTED_MAX]] if plan else [],
        moved_load=plan.moved_load if plan else 0.0,
        stopped="saturated" if saturated and stopped == StopReason.LEVEL else stopped,
        spread_before=plan.before.spread if plan else None,
        spread_after=plan.after.spread if plan else None,
    )


def describe_blocked(blocked: BlockedExecutor | None) -> str | None:
    """Explain why a plan cannot reduce the busiest executor's load."""
    if blocked is None:
        return None
    return f"{blocked.executor} cannot shed load: {messages.BLOCKS[blocked.reason]}"


def plan_view(
    plan: Plan,
    options: PlanOptions,
    rejections: Iterable[Rejection],
    executors: int,
    *,
    skipped: str = "",
    by_count: bool,
) -> PlanView:
    """Describe a plan and the moves that the planner rejected."""
    widest = max(plan.least_gaps.values(), default=0.0)
    return PlanView(
        by="count" if by_count else "load",
        urgent=options.is_urgent,
        start_gap=max(options.start_gap, widest),
        stop_gap=max(options.stop_gap, widest),
        budget=options.budget,
        moves=len(plan.moves),
        moved=[_move_view(move) for move in plan.moves[:LISTED_MAX]],
        moved_load=plan.moved_load,
        held_back=len(plan.held_back),
        rejected=[_rejection_view(rejection) for rejection in rejections],
        stopped=plan.stop.value,
        stopped_why=messages.describe_stop(plan),
        blocked=plan.blocked.reason.value if plan.blocked else None,
        blocked_why=describe_blocked(plan.blocked),
        skipped=skipped or None,
        skipped_why=messages.SKIPS.get(skipped),
        before=_fleet_view(plan.before, executors),
        after=_fleet_view(plan.after, executors),
        best_possible=plan.bound.spread,
        best_possible_hottest=plan.bound.max,
    )


def _move_view(move: Move) -> PlannedMove:
    return PlannedMove(
        key=move.key,
        source=move.source,
        target=move.target,
        load=move.load,
        reason=move.reason.value,
        gain=move.gain,
        source_before=move.source_before,
        source_after=move.source_after,
        target_before=move.target_before,
        target_after=move.target_after,
        swap_with=move.swap_with,
        why=messages.describe_move(move),
    )


def _rejection_view(rejection: Rejection) -> RejectedMove:
    return RejectedMove(
        key=rejection.key,
        source=rejection.source,
        target=rejection.target,
        load=rejection.load,
        rule=rejection.rule.value,
        why=messages.describe_rejection(rejection),
        worth=rejection.worth,
    )


def _fleet_view(stats: FleetStats, executors: int) -> FleetView:
    return FleetView(
        executors=executors,
        hottest=stats.hottest_utilisation,
        hottest_executor=stats.hottest,
        mean=stats.mean,
        coldest=stats.coldest_utilisation,
        coldest_executor=stats.coldest,
        spread=stats.spread,
    )


def capacity_row(result: ScenarioResult, high_mark: float | None) -> CapacityRow:
    """Describe the simulation of one fleet size."""
    after = result.plan.after
    return CapacityRow(
        executors=result.executors,
        mean=after.mean,
        best_possible=result.plan.bound.max,
        planned=after.hottest_utilisation,
        static_hash=result.hash_baseline.modulo.hottest_utilisation,
        moves=result.displaced + len(result.plan.moves),
        spread=after.spread,
        unplaced=result.unplaced,
        is_enough=False
        if result.unplaced
        else None
        if high_mark is None
        else is_within(after.hottest_utilisation, high_mark),
    )


def pass_row(entry: PassEntry) -> PassRow:
    """Describe an entry of the pass history."""
    return PassRow(
        first_at=timestamp(entry.first_ms),
        last_at=timestamp(entry.last_ms),
        count=entry.count,
        outcome=entry.outcome,
        why=messages.STOPS.get(entry.outcome) or messages.SKIPS.get(entry.outcome, ""),
        moves=entry.moves,
        decision=entry.decision,
        blocked=entry.blocked or None,
    )


def decision_view(decision: Decision) -> DecisionView:
    """Describe a decision with its predicted and measured results."""
    plan, realised = decision.plan, None
    if measured := decision.realised:
        realised = RealisedView(
            at=timestamp(measured.at_ms),
            spread=measured.figures.spread,
            hottest=measured.figures.hottest_utilisation,
            hottest_executor=measured.figures.hottest,
            moved_load=measured.moved_load,
        )
    return DecisionView(
        id=decision.id,
        at=timestamp(decision.at_ms),
        dry_run=decision.is_dry,
        moves=len(plan.moves) - len(decision.left_out),
        moved_load=plan.moved_load,
        stopped=plan.stop.value,
        spread_before=plan.before.spread,
        spread_predicted=plan.after.spread,
        hottest_before=plan.before.hottest_utilisation,
        hottest_predicted=plan.after.hottest_utilisation,
        effect=decision.effect.value,
        realised=realised,
        repeats=decision.repeats,
    )


def plan_executor_view(inputs: PlanInputs, member: PlanExecutor) -> PlanExecutorView:
    """Describe one executor in a decision's inputs."""
    shards = inputs.holdings.by_executor.get(member.name)
    return PlanExecutorView(
        executor=member.name,
        capacity=member.capacity,
        load=0.0 if shards is None else shards.total,
        shards=0 if shards is None else len(shards.keys),
        may_receive=member.is_open,
        may_be_relieved=member.is_source,
        in_flight=member.in_flight,
    )
