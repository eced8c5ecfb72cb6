"""Gives the planner fresh loads and real capacities, to relieve executors that are full.

A target counts with its recent load, because its means stay high long after a burst. It is filled
to at most 90 %: with a higher limit, no less work is late. Recent loads replace the means only when
shards move. Old means would undo the relief, but a spike without moves should not erase them.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final

from coordinator.core.balancing.decisions.quiet import has_own_marks
from coordinator.core.balancing.trackers.decisions import PlanInputs
from coordinator.core.balancing.trackers.overload import WAIT_MAX_S, Overload
from coordinator.core.model.policy import BalanceBy
from coordinator.core.planner import (
    Incremental,
    Move,
    Plan,
    PlanExecutor,
    ShardLoads,
    StopReason,
    by_pool,
)
from coordinator.core.planner.incremental import EXECUTOR_WORK
from coordinator.core.planner.relief import TARGET_MAX
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacity, is_saturated
from coordinator.core.tracking.soft_state import SoftState

GROUP_RATIO: Final = 0.1
"""Shards below this part of a full executor's load are measured only as a group."""

ASSUMED_USE: Final = 0.6
"""The utilisation of an executor that keeps up with its work, if its loads do not tell."""

UNSEEN_RATIO: Final = 0.2
"""An executor that is this much busier than its loads say has less than its stated capacity."""

LOAD_MIN: Final = 1e-9
"""A smaller load cannot serve as a capacity, by which the planner divides."""

KEPT_SHARE: Final = 1 / 3
"""A backlog may belong to a shard that is stuck, so it never takes an executor below this part of
the mean number of shards."""


def allows_relief(namespace: NamespaceState) -> bool:
    """Whether the policy leaves it to the leader how much a full executor sheds."""
    policy = namespace.info.policy.balancer
    return policy.by is not BalanceBy.COUNT and not has_own_marks(policy)


def expects_relief(
    namespace: NamespaceState, soft: SoftState, executors: Sequence[PlanExecutor]
) -> set[str]:
    """The executors that have only just become full, while another in their pool has time."""
    pools = {e.pool for e in executors if e.is_open and _has_time(namespace, soft, e.name, inf)}
    helped = {one.name for one in executors if one.pool in pools and allows_relief(namespace)}
    overloads = soft.overloads
    return {
        name
        for name in helped & overloads.full
        if overloads.measured(name)
        and overloads.executors[name].full_s < WAIT_MAX_S
        and not is_filled_by_one_shard(namespace, soft, name)
    }


def is_filled_by_one_shard(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the executor's heaviest shard would not even fit on an empty one of the same size."""
    recent, capacity = soft.loads.recent(executor), namespace.executors[executor].profile.capacity
    is_known = has_known_capacity(namespace, soft, executor)
    return is_known and recent is not None and recent.top > TARGET_MAX * capacity


def relief_inputs(
    namespace: NamespaceState, soft: SoftState, inputs: PlanInputs, *, by_count: bool
) -> Incremental[PlanInputs]:
    """Turn the input of an urgent plan into that of a relief."""
    held = dict(inputs.holdings.by_executor)
    for name in () if by_count else held:
        held[name] = _fresh_loads(soft, name, held[name])
        yield EXECUTOR_WORK + (len(held[name].keys) if name in soft.overloads.due else 0)
    executors: list[PlanExecutor] = []
    relief: dict[str, float] = {}
    for pool in by_pool(
        one for one in inputs.executors if one.name in namespace.executors
    ).values():
        due = _find_due(soft, pool, held)
        # Only a backlog shows that these are full, so the loads do not tell who has room either.
        backlogs = [overload.backlog for overload in due.values() if not overload.is_out_of_time]
        backlog_max = max(backlogs, default=inf) / 2
        full_load = max((held[name].total for name in due), default=1.0)
        trusts_loads = all(_do_loads_show_overload(namespace, soft, name) for name in due)
        used: list[float] = []
        for executor in pool:
            name, load = executor.name, held[executor.name].total
            capacity = inf if by_count else _known_capacity(namespace, soft, executor)
            if name in due:
                capacity = min(capacity, load)
            elif backlogs or capacity == inf:
                capacity = min(capacity, max(full_load, load / ASSUMED_USE))
            is_open = executor.is_open and _has_time(namespace, soft, name, backlog_max)
            if held[name].keys and not soft.overloads.measured(name) and not trusts_loads:
                is_open = False  # without `busy_ratio`, it may be nearly full, and look idle
            executors.append(replace(executor, capacity=capacity, is_open=is_open))
            if is_open and name not in soft.vanished.confirmed:
                used.append(min(1.0, load / capacity))
        idlest = min(used, default=ASSUMED_USE)  # a vanished load shows no real room
        relief |= {name: one.part_to_shed(idlest) * held[name].total for name, one in due.items()}
    holdings = replace(inputs.holdings, by_executor=held)
    return PlanInputs(tuple(executors), holdings, replace(inputs.options, relief=relief))


def _find_due(
    soft: SoftState, pool: Sequence[PlanExecutor], held: Mapping[str, ShardLoads]
) -> dict[str, Overload]:
    kept = KEPT_SHARE * sum(len(held[executor.name].keys) for executor in pool) / len(pool)
    due = {
        one.name: soft.overloads.executors[one.name]
        for one in pool
        if one.name in soft.overloads.due and soft.overloads.measured(one.name)
    }
    return {
        name: overload
        for name, overload in due.items()
        if held[name].total > LOAD_MIN and (overload.is_out_of_time or len(held[name].keys) > kept)
    }


def _known_capacity(namespace: NamespaceState, soft: SoftState, executor: PlanExecutor) -> float:
    """The load at which the executor would be full; infinite if nothing tells."""
    name = executor.name
    capacity = executor.capacity if has_known_capacity(namespace, soft, name) else inf
    overload, recent = soft.overloads.measured(name), soft.loads.recent(name)
    if overload and recent and LOAD_MIN < recent.total < (overload.used - UNSEEN_RATIO) * capacity:
        return recent.total / overload.used
    return capacity


def _has_time(
    namespace: NamespaceState, soft: SoftState, executor: str, backlog_max: float
) -> bool:
    overload = soft.overloads.measured(executor)
    if overload is None:
        return not is_saturated(namespace, soft, executor)
    return not overload.full_s and overload.used < TARGET_MAX and overload.backlog <= backlog_max


def _fresh_loads(soft: SoftState, executor: str, held: ShardLoads) -> ShardLoads:
    if executor in soft.overloads.due:
        fresh = soft.loads.fresh_loads(executor, GROUP_RATIO)
        return ShardLoads.of(held.keys, [*map(fresh.get, held.keys, held.loads)])
    present = max(0.0, held.total + soft.loads.shift(executor).excess)
    return replace(held, total=present) if held.keys else held


def record_relief(namespace: NamespaceState, soft: SoftState, plan: Plan, now: float) -> None:
    """Record the moves of a relief that is carried out."""
    by_source: dict[str, list[Move]] = defaultdict(list)
    for move in plan.moves:
        by_source[move.source].append(move)
    for name in sorted(by_source.keys() & soft.overloads.due):
        overload, moves = soft.overloads.executors[name], by_source[name]
        soft.overloads.pass_on_backoff(name, (move.target for move in moves))
        overload.to_shed -= sum(1.0 - move.source_after / move.source_before for move in moves)
        if overload.to_shed <= 0.0 or plan.stop is not StopReason.BUDGET:
            soft.overloads.end_round(name)
        if not _do_loads_show_overload(namespace, soft, name):
            soft.overloads.unexplained_at[name] = now
        soft.loads.adopt_sample(name, GROUP_RATIO)
    # No pause is longer than the time since the last, or a large fleet would never be fine-tuned.
    soft.pause_tuning(namespace, now, at_most_s=now - soft.balancer.tuning_from)


def _do_loads_show_overload(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    load = soft.loads.latest(executor)
    if has_known_capacity(namespace, soft, executor):
        return load > ASSUMED_USE * namespace.executors[executor].profile.capacity
    return load > soft.loads.recent_mean()
