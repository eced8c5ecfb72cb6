"""Moves one light shard, as a probe, to test whether an executor can start shards.

A probe tests an executor that is backed off, or that asks for one after a crash. When no other
shard is starting, it also distinguishes a broken shard from a broken dependency. Each probe
interrupts a healthy shard, so probes back off too.
"""

from itertools import islice
from typing import Final

from coordinator.core.balancing.decisions.lost_probe import PROBE_NOTE, awaits_lost_probe
from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.failures.health.exclusions import DELAYS, Fault
from coordinator.core.failures.health.retries import Standing
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.shard import UNMARKED, Cause
from coordinator.core.model.types import HandoffStart
from coordinator.core.placement.backoffs import backed_off, open_names
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import by_pool
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

CANDIDATES_MAX: Final = 1_000
"""Shards of one executor among which the lightest is chosen."""


def plan_probe(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> list[Command]:
    """The handoff of a probe shard, if one is due."""
    balancer = namespace.info.policy.balancer
    if balancer.mode is not BalancerMode.ON or soft.balancer.failed_moves.is_paused(now):
        return []
    if balancer.budget_caps_all and not soft.balancer.budget.available(len(namespace.shards), now):
        return []
    if awaits_lost_probe(namespace, soft, at_ms):
        return []
    if soft.traffic.has_failing_store(besides=soft.cut_off):
        move = _lightest_move(namespace, soft, _target_for_store(namespace, soft, now), now)
    elif soft.failures.unexplained():
        move = _probe_starts(namespace, soft, now)
    else:
        soft.failures.probe_at = None
        move = _probe_backed_off(namespace, soft, now)
        move = move or _lightest_move(namespace, soft, _unproven_target(namespace, soft, now), now)
    if move is None:
        return []
    return [StartHandoffs(namespace=namespace.info.name, moves=(move,), at_ms=at_ms)]


def _target_for_store(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """An executor on which nothing works yet. It reports on its store once a shard opens that."""
    has_unsaved = any(traffic.unsaved_s for _, traffic in soft.traffic.reports())
    if has_unsaved or Signal.STORE not in soft.verdicts.outages:
        return ""
    fleet = build_fleet(namespace, soft, now)
    unknown = (name for name in fleet.open_executors if soft.traffic.of(name) is None)
    return next((n for n in unknown if fleet.counts[n] == soft.tasks.failing_count(n)), "")


def _probe_starts(namespace: NamespaceState, soft: SoftState, now: float) -> HandoffStart | None:
    delays = DELAYS[Fault.FAILURES]
    soft.failures.probe_at = soft.failures.probe_at or now + delays.first_s
    if now < soft.failures.probe_at:
        return None
    fleet, unreliable = build_fleet(namespace, soft, now), soft.health_checks.unreliable(now)
    targets = (
        executor.name
        for pool in by_pool(fleet.open_executors.values()).values()
        for executor in pool
        if len(pool) > 1
        and executor.name not in unreliable
        and (fleet.room is None or fleet.room.usage(executor.name).largest_fit >= 0)
    )
    target = min(targets, key=fleet.counts.__getitem__, default="")
    if (move := _lightest_move(namespace, soft, target, now)) is not None:
        soft.failures.probe_at = now + delays.max_s
    return move


def _probe_backed_off(
    namespace: NamespaceState, soft: SoftState, now: float
) -> HandoffStart | None:
    """A probe stays due until a shard is found for it. Those that are due take turns."""
    exclusions, due = soft.exclusions, []
    for name in backed_off(namespace, soft, now):
        probe_at = exclusions.probe_at(name)
        if probe_at is not None and probe_at <= now:
            due.append((max(row.searched_at for row in exclusions.backoffs(name)), name))
    if not due:
        return None
    _, target = min(due)
    move = _lightest_move(namespace, soft, target, now)
    for row in exclusions.backoffs(target):
        row.searched_at = now
        if move is not None:
            row.begin_probe(soft.unstarted.running_epoch(target), now)
    return move


def _unproven_target(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """An empty executor that cannot become ready without a shard, because it follows a crash."""
    empty = {name for name in soft.reports.wanting_probe if not namespace.owned(name)}
    if not empty:
        return ""
    receiving = {namespace.shards[key].target for key in namespace.in_flight}
    names = (
        (empty & open_names(namespace, soft, now)) - receiving - soft.health_checks.unreliable(now)
    )
    return min((name for name in names if not soft.exclusions.backoffs(name)), default="")


def _lightest_move(
    namespace: NamespaceState, soft: SoftState, target: str, now: float
) -> HandoffStart | None:
    """Choose the probe: a light shard that is not known to fail.

    It is taken from the executor with the most shards in the target's pool.
    """
    if not target or target in soft.health_checks.unreliable(now):
        return None
    fleet = build_fleet(namespace, soft, now)
    pool = namespace.pool_of(namespace.executors[target])
    sources = (e.name for e in fleet.open_executors.values() if e.name != target and e.pool == pool)
    # One that is proving itself keeps its only shard.
    sources = (n for n in sources if n not in soft.reports.wanting_probe or fleet.counts[n] > 1)
    source = max(sources, key=fleet.counts.__getitem__, default="")
    shards = (namespace.shards[key] for key in islice(namespace.owned(source), CANDIDATES_MAX))
    shard = min(
        (
            candidate
            for candidate in shards
            if candidate.pin is None
            and candidate.key not in namespace.in_flight
            and candidate.key not in soft.balancer.failed_moves.held
            and not soft.work.is_busy(candidate, now)
            and fleet.allows(candidate.key, target)
        ),
        key=lambda candidate: (
            soft.tasks.of_task_or_job(candidate) is not None,
            soft.failures.standing(candidate.key) is not Standing.WORKS,
            candidate.marks is not UNMARKED,
            candidate.key in soft.reports.connected.get(source, ()),
            soft.load_of(candidate, fleet.mean),
            candidate.key,
        ),
        default=None,
    )
    if shard is None:
        return None
    note = f"{PROBE_NOTE} {target}"
    return HandoffStart(shard.key, shard.epoch, target, Cause.BALANCE, note=note)
