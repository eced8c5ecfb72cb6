"""Gives the result of drains: whether their targets are empty, and what became of the shards."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from typing import Final, Literal

from coordinator.core.drains.decisions.backoff_marks import known_backoffs
from coordinator.core.drains.decisions.counted_failures import (
    age_s,
    are_many,
    failures_of,
    is_confirmed,
    severity_against,
    with_marked,
)
from coordinator.core.drains.decisions.pace import awaits_reports
from coordinator.core.drains.trackers.drained_shards import RECENT_MOVE_S
from coordinator.core.failures.decisions.cut_offs import known_cut_offs
from coordinator.core.model.actions import Drain
from coordinator.core.model.drained import REPEATED, TASK, DrainedShard
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.planner import Incremental
from coordinator.core.queries.logged_losses import LoggedLosses
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

Result = Literal["pending", "lost", "failing", "unknown", "starting", "restored", "ok"]

_NAMED_MAX: Final = 10
_SLICE_SHARDS: Final = 500
_SHARD_WORK: Final = 10
_DRAIN_WORK: Final = 20
"""The costs of examining one shard and one drain, in the unit of `Incremental`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainResult:
    """One drain's result. A task or job that failed before its move does not count."""

    drain: Drain
    left: int
    is_drained: bool
    """Whether no shard is left, and the work that belongs to no shard has ended."""
    has_reports: bool
    """False while shards may be claimed, or no leader has heard from the moved shards' owners."""
    lost: int
    starting: int
    starting_keys: Sequence[str]
    """The first few of the shards that are starting."""
    failing: int
    """The moved shards that fail, or have no responsive owner."""
    ownerless: int
    """Those of them that have no responsive owner, and so no health."""
    failing_s: float
    """How long the oldest of their failures has lasted."""
    failed_once: int
    """The moved shards whose single failure does not count."""
    backed_off: Sequence[str]
    """The executors that are backed off or cut off. A drained one is not among them."""

    @property
    def result(self) -> Result:
        """The summary in one word."""
        if not self.is_drained:
            return "pending"
        if self.lost:
            return "lost"
        if self.failing:
            return "failing"
        if self.drain.moved and not self.drain.serial:
            return "unknown"
        if not self.has_reports:
            return "pending"
        if self.starting:
            return "starting"
        return "restored" if self.drain.is_restored else "ok"


def may_get_claims(namespace: NamespaceState, soft: SoftState | None, now: float) -> bool:
    """Whether executors may run shards that they have not reported yet.

    A restored namespace keeps its claim window until an executor joins, which may be never. One
    that was running would have joined within a lease.
    """
    if (window := namespace.info.window) is None:
        return False
    if soft is None or namespace.has_executors:
        return True
    return now < soft.leases.lease_end(soft.claims.open_since(now), window.lease_s)


@dataclass(slots=True)
class _Failed:
    """Some of a drain's failed shards."""

    shards: int = 0
    oldest_s: float = 0.0

    def add(self, shards: int, oldest_s: float) -> None:
        self.shards += shards
        self.oldest_s = max(self.oldest_s, oldest_s)


@dataclass(slots=True)
class _Counts:
    """The shards that one drain has moved, and that are not known to work."""

    starting: list[str] = field(default_factory=list)
    failing: _Failed = field(default_factory=_Failed)
    failed_once: _Failed = field(default_factory=_Failed)
    ownerless: int = 0


def drain_results(
    namespace: NamespaceState,
    soft: SoftState | None,
    drains: Sequence[Drain],
    now: float,
    at_ms: int,
) -> Incremental[list[DrainResult]]:
    """Return the result of each drain. `soft` is None on a follower.

    The state may change between slices, so progress is read before harm. In the other order, the
    last shards could leave in between, and an empty target would be reported without their fate.
    """
    progress, knows_owners = [], not may_get_claims(namespace, soft, now)
    for asked in drains:
        current = namespace.drains.get((asked.kind, asked.target), asked)
        drain = current if current.id == asked.id else asked
        progress.append((drain, *_progress(namespace, soft, drain, now)))
        yield _DRAIN_WORK
    knows_health = soft is not None and not awaits_reports(namespace, soft, now)
    by_serial = yield from _count_moved(namespace, soft, now, at_ms)
    backed_off = sorted({*known_backoffs(namespace, soft, now), *known_cut_offs(namespace)})
    logged, results = LoggedLosses(namespace), []
    for drain, left, is_drained in progress:
        has_ended = bool(drain.serial) and drain.serial not in namespace.drain_targets
        counts = by_serial[drain.serial]
        if are_many(counts.failed_once.shards, drain.moved):
            counts.failing.add(counts.failed_once.shards, counts.failed_once.oldest_s)
            counts.failed_once = _Failed()
        results.append(
            DrainResult(
                drain=drain,
                left=left,
                is_drained=is_drained and not has_ended,
                has_reports=knows_owners and (knows_health or not drain.moved),
                lost=drain.lost if drain.serial else logged.count(drain),
                starting=len(counts.starting),
                starting_keys=nsmallest(_NAMED_MAX, counts.starting),
                failing=counts.failing.shards,
                ownerless=counts.ownerless,
                failing_s=counts.failing.oldest_s,
                failed_once=counts.failed_once.shards,
                backed_off=backed_off,
            )
        )
        yield _DRAIN_WORK
    return results


def _progress(
    namespace: NamespaceState, soft: SoftState | None, drain: Drain, now: float
) -> tuple[int, bool]:
    """Count the shards that are left, and tell whether the target is drained."""
    covered = namespace.covered((drain.kind, drain.target))
    left = sum(len(namespace.owned(record.id)) for record in covered)
    awaits_work = drain.finished_ms is None and any(
        soft is None or soft.may_have_other_work(namespace, record, now) for record in covered
    )
    return left, not (left or awaits_work)


def _count_moved(
    namespace: NamespaceState, soft: SoftState | None, now: float, at_ms: int
) -> Incremental[defaultdict[int, _Counts]]:
    counts, drained = defaultdict[int, _Counts](_Counts), namespace.drained
    if not drained:
        return counts
    silent = set() if soft is None else soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    groups = _keys_in_doubt(namespace, soft, silent)
    keys = [*set[str]().union(*(_common_keys(drained, group) for group in groups if group))]
    for start in range(0, len(keys), _SLICE_SHARDS):
        batch = keys[start : start + _SLICE_SHARDS]
        for shard in namespace.shards.get_all(filter(drained.__contains__, batch)):
            _count_shard(counts, namespace, soft, shard, silent=silent, at_ms=at_ms)
        yield _SHARD_WORK * len(batch)
    return counts


def _count_shard(
    by_serial: defaultdict[int, _Counts],
    namespace: NamespaceState,
    soft: SoftState | None,
    shard: Shard,
    *,
    silent: Collection[str],
    at_ms: int,
) -> None:
    record, mark = namespace.drained[shard.key], namespace.failure_marks.get(shard.key)
    if _was_stopped_later(soft, shard, record) and mark is None:
        return
    marked = with_marked({}, mark)
    failures = marked if soft is None else failures_of(namespace, soft, shard, at_ms)
    is_down = _is_down(shard, silent)
    if shard.is_auto_parked or is_down:
        failures = failures | {TASK: REPEATED}
    is_ownerless = is_down and shard.key not in namespace.strikes.failed
    is_starting = soft is not None and shard.fate is None and not is_confirmed(soft, shard)
    settled = _settled_drains(soft, shard, record, at_ms) if soft and is_starting else ()
    for serial in record.moved_by:
        counts, severity = by_serial[serial], severity_against(serial, record, failures)
        if severity:
            is_marked = severity_against(serial, record, marked) >= severity
            group = counts.failing if severity == REPEATED else counts.failed_once
            group.add(1, age_s(mark.since_ms, at_ms) if mark and is_marked else 0.0)
        counts.ownerless += is_ownerless and severity == REPEATED
        is_awaited = serial not in settled and (serial, TASK) not in record.excused
        if is_starting and is_awaited and severity < REPEATED:
            counts.starting.append(shard.key)


def _settled_drains(
    soft: SoftState, shard: Shard, record: DrainedShard, at_ms: int
) -> Collection[int]:
    """The drains that a later start of the shard does not concern, because it ran after their move.

    A shard whose owner restarts just after the move runs nowhere, and is still awaited.
    """
    if shard.reserved is not None and age_s(record.moved_ms, at_ms) < RECENT_MOVE_S:
        return ()
    return soft.drained.ran_after.get(shard.key, ())


def _was_stopped_later(soft: SoftState | None, shard: Shard, record: DrainedShard) -> bool:
    """Whether the shard has no owner because one that it got after the move has left cleanly.

    That does not excuse a shard that is known not to have run since the move.
    """
    ran_after = None if soft is None else soft.drained.ran_after.get(shard.key)
    if ran_after is not None and not set(record.moved_by).issubset(ran_after):
        return False
    has_left = shard.executor is None and shard.reserved is None and shard.cause is Cause.LEAVING
    return has_left and shard.since_ms >= record.moved_ms


def _is_down(shard: Shard, silent: Collection[str]) -> bool:
    """Whether no executor can be running a shard that should run, except in a planned restart."""
    if shard.fate is not None or shard.reserved is not None:
        return False
    return shard.executor is None or shard.executor in silent


def _keys_in_doubt(
    namespace: NamespaceState, soft: SoftState | None, silent: Collection[str]
) -> Iterator[Collection[str]]:
    """Yield groups of keys outside which every shard works, so that most are never read."""
    yield namespace.failure_marks
    yield namespace.strikes.auto_parked
    yield from namespace.placeable.parts
    if soft is None:
        return
    yield soft.failures
    yield from map(namespace.reserved, [*namespace.reservations, *namespace.unsettled()])
    for name in namespace.executors:
        if name in silent or soft.fails_as_a_whole(name):
            yield namespace.owned(name)
        else:
            yield from (soft.drained.unconfirmed(name), soft.unstarted.keys(name))
            yield from (soft.tasks.of_executor(name), soft.tasks.scheduled.get(name, ()))


def _common_keys(table: Mapping[str, object], group: Collection[str]) -> Iterator[str]:
    smaller, larger = sorted((table, group), key=len)
    return filter(larger.__contains__, smaller)
