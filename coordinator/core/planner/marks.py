"""Restricts a plan to the executors that have passed the high water mark.

Only they give up shards, and only until they are at or below the low mark. The ordinary planners
choose the moves.

A move may take its target above the high mark if both executors end below the source's old
utilisation. Otherwise, an overloaded fleet could not use a new executor fully.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from coordinator.core.planner.incremental import EXECUTOR_WORK, Incremental
from coordinator.core.planner.model import (
    BlockedExecutor,
    BlockedReason,
    Holdings,
    Plan,
    PlanExecutor,
    PlanOptions,
    ShardLoads,
    StopReason,
    WaterMarks,
)


def find_shedding(
    executors: Iterable[PlanExecutor], holdings: Holdings, marks: WaterMarks | None
) -> frozenset[str]:
    """Return the executors that are above the high mark, or have been and are above the low one."""
    if marks is None:
        return frozenset()
    return frozenset(
        executor.name
        for executor in executors
        if not marks.keeps_load(executor.name, _utilisation(executor, holdings))
    )


def plan_shedding(
    planner: Callable[[Sequence[PlanExecutor], Holdings, PlanOptions], Incremental[Plan]],
    executors: Sequence[PlanExecutor],
    holdings: Holdings,
    options: PlanOptions,
    marks: WaterMarks,
) -> Incremental[Plan]:
    """Run `planner` with the shedding executors as its only sources."""
    shedding = find_shedding(executors, holdings, marks)
    executors = [
        one if one.name in shedding else replace(one, is_source=False) for one in executors
    ]
    yield len(executors) * EXECUTOR_WORK
    # Passing the high mark takes the place of fine tuning's start gap.
    start_gap = options.start_gap if options.is_urgent else options.stop_gap
    options = replace(options, start_gap=start_gap, quiet_mark=marks.low)
    plan = yield from planner(executors, holdings, options)
    if plan.stop is StopReason.QUIET or (plan.stop is StopReason.LEVEL and not shedding):
        return replace(plan, stop=StopReason.BELOW_HIGH_MARK, blocked=None)
    sources = ((_utilisation(one, holdings), one.name) for one in executors if one.is_source)
    utilisation, hottest = max(sources, default=(0.0, ""))
    if utilisation <= marks.high:  # it is no fault to stay between the marks
        return replace(plan, blocked=None)
    if plan.stop is StopReason.LEVEL and not (plan.moves or plan.held_back or options.is_urgent):
        return replace(plan, blocked=BlockedExecutor(hottest, BlockedReason.NO_TARGET))
    return plan


def _utilisation(executor: PlanExecutor, holdings: Holdings) -> float:
    return holdings.by_executor.get(executor.name, ShardLoads()).total / executor.capacity
