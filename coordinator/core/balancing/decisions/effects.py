"""Measures the effect of a balancing decision once its moves show in the loads.

For a dry run, the moves are simulated on the current loads.
"""

from math import fsum
from typing import Final

from coordinator.core.balancing.trackers.decisions import Decision, MeasuredEffect, simulate_plan
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.planner import fleet_stats
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

AFTER_MIN_S: Final = 60.0
"""The shortest delay before measuring: one budget window, so that the handoffs do not distort the
result."""

AFTER_MAX_S: Final = 900.0
"""The longest delay before measuring. After that, later passes would obscure the effect."""


def measure_effects(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> None:
    """Measure the decisions that are due."""
    quarter_s = namespace.info.policy.balancer.smoothing_horizon_s / 4
    after_s = min(max(AFTER_MIN_S, quarter_s), AFTER_MAX_S)
    due = [
        decision
        for decision in soft.balancer.decisions.pending()
        if now - decision.at >= after_s
        and (decision.is_dry or not _is_under_way(namespace, decision))
    ]
    if not due:
        return
    fleet = build_fleet(namespace, soft, now)
    for decision in due:
        soft.balancer.decisions.record_effect(
            decision.id, _measure(namespace, soft, fleet, decision, at_ms)
        )


def _is_under_way(namespace: NamespaceState, decision: Decision) -> bool:
    return any(move.key in namespace.in_flight for move in decision.plan.moves)


def _measure(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, decision: Decision, at_ms: int
) -> MeasuredEffect:
    capacities = {executor.name: executor.capacity for executor in fleet.executors}
    by_count = decision.is_by_count
    totals = fleet.weights(by_count=by_count)
    weights = {
        move.key: 1.0 if by_count else soft.load_of(namespace.shards[move.key], fleet.mean)
        for move in decision.plan.moves
        if move.key in namespace.shards
    }
    figures = fleet_stats(totals, capacities)
    if decision.is_dry:
        unmoved = {
            move.key: weights[move.key]
            for move in decision.plan.moves
            if move.key in weights and namespace.shards[move.key].executor == move.source
        }
        figures = simulate_plan(totals, capacities, decision.plan, unmoved)
    return MeasuredEffect(at_ms, figures, fsum(weights.values()))
