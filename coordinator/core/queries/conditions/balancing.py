"""Detects what keeps the balancer from evening out the load."""

from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Final

from coordinator.core import messages
from coordinator.core.balancing.decisions.decide import (
    LISTENING,
    OUTAGE_SKIPS,
    STALE_DATA,
    decide,
    why_stopped,
)
from coordinator.core.balancing.decisions.least_gap import least_gaps
from coordinator.core.balancing.decisions.quiet import has_nearly_full
from coordinator.core.balancing.decisions.relief import expects_relief, is_filled_by_one_shard
from coordinator.core.balancing.decisions.urgent import find_above_floor
from coordinator.core.model.policy import BalancerMode
from coordinator.core.placement.fleet_summary import (
    Fleet,
    build_fleet,
    counts_shards,
    load_distribution,
)
from coordinator.core.planner import BlockedReason, Plan, StopReason, fleet_stats
from coordinator.core.planner.capacity import is_within
from coordinator.core.queries.blocked_executor import blocked_executor
from coordinator.core.queries.conditions.model import Finding, Observation, Severity
from coordinator.core.queries.conditions.running_work import find_held_by_work
from coordinator.core.queries.pools import executors_needed
from coordinator.core.queries.shard_health import EXAMINED_MAX
from coordinator.core.queries.traffic import list_names
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_default_slots, is_saturated
from coordinator.core.tracking.loads.tracker import RecentLoad
from coordinator.core.tracking.soft_state import SoftState

BRIEF_MS: Final = 60_000
"""How long passes must be skipped before that needs attention. Shorter periods are routine after a
join, a loss or an election."""

_LEFT_UNEVEN: Final = (StopReason.QUIET, StopReason.BELOW_HIGH_MARK, StopReason.NOTHING_WORTH_IT)

LASTING_BLOCKS: Final = (
    BlockedReason.PINNED,
    BlockedReason.NO_TARGET,
    BlockedReason.STALE_DATA,
    BlockedReason.CEILING,
)


def why_no_rebalance(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why a requested rebalance would move nothing; empty if it can start."""
    return why_stopped(namespace, soft, now, at_ms) or _dry_run(namespace)


def why_idle(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why the balancer moves nothing. Reasons that depend on loads come from the last pass."""
    reason = decide(namespace, soft, now, at_ms).why_not(soft.balancer.mode)
    if reason == LISTENING and soft.overloads.full:
        executors = build_fleet(namespace, soft, now).executors
        reason = "" if expects_relief(namespace, soft, executors) else reason
    return (_dry_run(namespace) or reason) if reason in ("", STALE_DATA, LISTENING) else reason


def is_resampling(soft: SoftState, reason: str) -> bool:
    """Whether this result of `why_idle` is only fine tuning's ordinary pause, as after a relief."""
    return reason == LISTENING and soft.balancer.is_resampling


def current_least_gaps(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, reason: str, now: float
) -> dict[str, float]:
    """The least gaps to show, by pool, given the result of `why_idle`."""
    if reason and not is_resampling(soft, reason):
        return {}
    return least_gaps(soft.balancer.mode, namespace, soft, fleet, now)


def _dry_run(namespace: NamespaceState) -> str:
    return "dry_run" if namespace.info.policy.balancer.mode is BalancerMode.DRY_RUN else ""


def skipped(seen: Observation) -> Iterator[Finding]:
    """Passes that do not run, or that leave the load uneven on purpose."""
    for finding in _skips(seen):
        is_pause = finding.reason == LISTENING and finding.severity is Severity.INFO
        # Waiting would not help then, and `blocked` says what does.
        if not (is_pause and find_held_by_work(seen)):
            yield finding


def _skips(seen: Observation) -> Iterator[Finding]:
    namespace, soft = seen.namespace, seen.soft
    reason = why_idle(namespace, soft, seen.now, seen.at_ms)
    if reason in OUTAGE_SKIPS:  # these are conditions of their own
        return
    if gaps := current_least_gaps(namespace, soft, seen.fleet, reason, seen.now):
        message = f"Balancing is on, but {messages.describe_least_gaps(gaps)}."
        yield Finding(message, "recent_moves", Severity.INFO)
    if is_resampling(soft, reason):
        yield Finding(f"Urgent moves continue while {messages.RESAMPLING}.", reason, Severity.INFO)
        return
    if reason:
        message = f"Balancing is skipped: {messages.SKIPS[reason]}."
        is_fault = _has_lasted(seen, reason) and _is_harmful(namespace, soft, seen.fleet, reason)
        yield Finding(message, reason, None if is_fault else Severity.INFO)
        return
    plan = _last_plan(soft)
    if plan is None or plan.moves or plan.blocked is not None:
        return
    if plan.needs_uncordon and _is_uneven(namespace, soft, seen.fleet):
        message = "Load is left uneven: an executor that could take some is cordoned."
        hottest = load_distribution(seen.fleet).figures.hottest
        names = _example(seen, hottest, BlockedReason.NO_TARGET)
        yield Finding(message, BlockedReason.NO_TARGET.value, Severity.INFO, names=names)
    elif plan.stop in _LEFT_UNEVEN and _is_uneven(namespace, soft, seen.fleet):
        message = f"Load is left uneven: {messages.STOPS[plan.stop]}."
        yield Finding(message, plan.stop.value, Severity.INFO)


def blocked(seen: Observation) -> Iterator[Finding]:
    """A hot executor that the last pass could not relieve, or that running work keeps hot."""
    idle_reason = why_idle(seen.namespace, seen.soft, seen.now, seen.at_ms)
    held = find_held_by_work(seen) if idle_reason in ("", LISTENING) else None
    if held is not None:
        message = (
            f"Executor {held.name} is not relieved: {held.busy_shards} of its shards have running"
            " work, which balancing never interrupts."
        )
        names = _example(seen, held.name, BlockedReason.BUSY)
        yield Finding(message, BlockedReason.BUSY.value, Severity.NOTICE, names=names)
    if (block := blocked_executor(seen.namespace, seen.soft, seen.fleet)) is None:
        return
    reason = block.reason
    if idle_reason and (idle_reason, reason) != (LISTENING, BlockedReason.MEMORY):
        return
    if held is not None and reason is BlockedReason.BUSY:
        return
    message = f"Executor {block.executor} is not relieved: {messages.BLOCKS[reason]}."
    if reason is BlockedReason.MEMORY:  # `saturation` reports it if the executor has no time left
        yield Finding(message, reason.value, Severity.NOTICE)
        return
    severity = None if reason in LASTING_BLOCKS else Severity.INFO
    yield Finding(message, reason.value, severity, names=_example(seen, block.executor, reason))


def _example(seen: Observation, executor: str, reason: BlockedReason) -> dict[str, str]:
    """A heavy shard that stays on the executor for this reason, if the remedy needs one."""
    namespace, soft = seen.namespace, seen.soft
    owned = namespace.owned(executor)
    candidates: Mapping[BlockedReason, Collection[str]] = {
        BlockedReason.PINNED: namespace.pinned,
        BlockedReason.BUSY: soft.work.reported_busy(executor),
        BlockedReason.FAILED_STOP: soft.balancer.failed_moves.held,
        BlockedReason.NO_TARGET: owned,
    }
    fewer, more = sorted((owned, candidates.get(reason, ())), key=len)
    keys = islice(filter(more.__contains__, fewer), EXAMINED_MAX)
    key = min(keys, key=lambda key: (-(soft.loads.smoothed(key) or 0.0), key), default=None)
    return {} if key is None else {"KEY": key}


def too_few_executors(seen: Observation) -> Iterator[Finding]:
    """A fleet that is smaller than its high mark or its ceilings require."""
    needed = executors_needed(seen.namespace, seen.soft, seen.fleet, seen.pools)
    available = len(seen.fleet.open_executors)
    if needed is None or needed <= available:
        return
    mark = seen.namespace.info.policy.balancer.high_mark
    hottest = load_distribution(seen.fleet).figures.hottest_utilisation
    size = f"{needed} executors (now {available})"
    if mark is None or is_within(hottest, mark):
        yield Finding(f"The policy's limits call for {size}.", "too_few", Severity.NOTICE)
    else:
        yield Finding(f"Staying within the high mark of {mark:g} takes {size}.", "too_few")


def saturation(seen: Observation) -> Iterator[Finding]:
    """Executors that are at their capacity, lag or have a backlog."""
    yield from _saturated(seen)
    overloads = seen.soft.overloads
    waiting = [name for name in overloads.full if overloads.executors[name].waits_for_pool]
    if waiting:
        wait_s = max(overloads.executors[name].shared_s for name in waiting)
        message = (
            f"Full executors wait up to {wait_s:.0f} s before they shed load, because recent moves"
            f" have filled their targets: {list_names(waiting)}."
        )
        yield Finding(message, "shared_wait", Severity.INFO)


def _saturated(seen: Observation) -> Iterator[Finding]:
    fleet = seen.fleet
    saturated = [s for s in fleet.executors if is_saturated(seen.namespace, seen.soft, s.name)]
    if not saturated or not fleet.open_executors:
        return
    policy = seen.namespace.info.policy
    recent = {
        name: (seen.soft.loads.recent(name) if count else None)
        or RecentLoad(fleet.loads[name], 0.0)
        for name, count in fleet.counts.items()
    }
    by_count = counts_shards(policy, fleet)
    relievable = set(() if by_count else find_above_floor(policy.balancer, fleet.executors, recent))
    relievable |= expects_relief(seen.namespace, seen.soft, fleet.executors)
    if names := [executor.name for executor in saturated if executor.name not in relievable]:
        message = (
            f"Saturated executors have no time left, and moves cannot help: {list_names(names)}."
        )
        are_jobs_on_time = all(
            has_default_slots(seen.soft, name) and not seen.soft.loads.is_saturated(name)
            for name in names
        )
        severity = Severity.NOTICE if are_jobs_on_time else None
        reason = "by_count" if by_count else "no_relief"
        if all(is_filled_by_one_shard(seen.namespace, seen.soft, name) for name in names):
            message += " One shard fills each of them, so more executors would not help either."
            reason = BlockedReason.FLOOR.value
        yield Finding(message + _reservation(seen.soft, names), reason, severity)
    else:
        names = [executor.name for executor in saturated]
        message = f"Saturated executors have no time left: {list_names(names)}."
        yield Finding(message + _reservation(seen.soft, names), "relievable", Severity.NOTICE)


def _reservation(soft: SoftState, saturated: list[str]) -> str:
    if not (names := [name for name in saturated if _has_reserved_slots(soft, name)]):
        return ""
    return (
        f" Runs wait on {list_names(names)}, where slots are reserved for idle jobs;"
        " raise max_concurrent_jobs."
    )


def _has_reserved_slots(soft: SoftState, executor: str) -> bool:
    """Whether runs of one job wait while the executor keeps slots for others."""
    jobs = soft.jobs.reports.get(executor, {}).values()
    if not any(job.late for job in jobs) or all(job.running or job.late for job in jobs):
        return False
    running, process = sum(len(job.running) for job in jobs), soft.loads.process(executor)
    if process is not None and process.job_slots:
        return running < process.job_slots
    return running > 1  # it does not report its slots, and a single one is never reserved


def _last_plan(soft: SoftState) -> Plan | None:
    return soft.balancer.last_pass.plan if soft.balancer.last_pass else None


def _has_lasted(seen: Observation, reason: str) -> bool:
    last = next(reversed(seen.soft.balancer.decisions.history), None)
    return last is not None and last.outcome == reason and seen.at_ms - last.first_ms >= BRIEF_MS


def _is_uneven(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> bool:
    gap = namespace.info.policy.balancer.start_gap
    distribution, vanished = load_distribution(fleet), soft.vanished.confirmed
    loads = {name: load for name, load in distribution.loads.items() if name not in vanished}
    return fleet_stats(loads, distribution.capacities).max_over_mean > 1.0 + gap


def _is_harmful(namespace: NamespaceState, soft: SoftState, fleet: Fleet, reason: str) -> bool:
    if reason in (LISTENING, "mixed_versions"):
        return _is_uneven(namespace, soft, fleet) and has_nearly_full(namespace, soft, fleet)
    return reason in (STALE_DATA, "suspect_executor")
