"""Finds the open executors to which balancing should not move shards for now."""

from dataclasses import replace
from typing import Final

from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.trackers.modes import OPERATOR, REFILL, Mode
from coordinator.core.balancing.trackers.overload import Overload
from coordinator.core.planner import PlanExecutor
from coordinator.core.tracking.soft_state import SoftState

UNEXPLAINED_S: Final = 1800.0
"""An executor that was full although its loads showed room gets no shards by those loads for this
long. They would undo its relief."""


def close_unfit_targets(
    mode: Mode, soft: SoftState, executors: tuple[PlanExecutor, ...], now: float
) -> tuple[PlanExecutor, ...]:
    """Close the executors that have no list of keys yet, or may be fuller than their loads say.

    Those with an unreliable health check are closed in every mode.
    """
    closed = set(soft.key_lists.unread)
    if not mode.is_relief:
        overloads, since = soft.overloads, now - UNEXPLAINED_S
        closed |= {name for name, at in overloads.unexplained_at.items() if at > since}
        closed |= {name for name in overloads.full if _has_shed(overloads.measured(name))}
    if mode in (OPERATOR, REFILL):
        closed.clear()
    unfit = closed | soft.health_checks.unreliable(now)
    if not unfit:
        return executors
    return tuple(
        replace(one, is_open=False, awaits_health=one.name not in closed)
        if one.is_open and one.name in unfit
        else one
        for one in executors
    )


def without_vanished(
    soft: SoftState, executors: tuple[PlanExecutor, ...]
) -> tuple[PlanExecutor, ...]:
    """Leave out the executors whose load has vanished, beside which all others would seem hot."""
    return tuple(one for one in executors if one.name not in soft.vanished.confirmed)


def find_overloaded(
    mode: Mode, soft: SoftState, snapshot: PlannerInput, high_mark: float | None
) -> frozenset[str]:
    """The executors that may use a last resort: full ones, and those above the high mark."""
    if not soft.vanished.confirmed:
        return frozenset()
    overloads, loads = soft.overloads, snapshot.loads
    names = set(soft.balancer.shedding)  # on their way from the high mark to the low one
    if mode.is_urgent:
        names.update(name for name in overloads.full if _has_shed(overloads.executors[name]))
    if high_mark is not None:
        names.update(e.name for e in snapshot.executors if loads[e.name] > high_mark * e.capacity)
    return frozenset(names - soft.vanished.confirmed)


def _has_shed(overload: Overload | None) -> bool:
    return overload is not None and overload.next_round_s > 0.0
