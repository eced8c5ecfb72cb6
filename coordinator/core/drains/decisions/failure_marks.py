"""Keeps a replicated mark on each shard that fails on a drained executor, or after leaving one.

The task or job that a mark names when its shard leaves was already broken, and does not count
against the drain. One that is marked later is part of the drain's result.

The executors' reports alone would not do. A new leader has none, and a failing shard that is tried
on another executor is reported as starting. Both would make a bad result look good. A mark stays
until there is evidence that the shard works.
"""

from collections.abc import Container, Iterator
from itertools import islice
from math import inf
from typing import Final

from coordinator.core.commands import Command, MarkFailures, StartHandoffs
from coordinator.core.drains.decisions.counted_failures import (
    Failures,
    age_s,
    failures_of,
    with_marked,
)
from coordinator.core.failures.health.retries import PROOF_S
from coordinator.core.model.drained import HUNG, JOB, ONCE, REPEATED, TASK, FailedParts, FailureMark
from coordinator.core.model.shard import Shard
from coordinator.core.moves.trackers.pending_starts import START_TIMEOUT_S
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import failed_starts_of
from coordinator.core.tracking.soft_state import SoftState

MARKED_MIN_S: Final = 10.0
"""A retry may succeed at once, while the database is still too busy for more starts."""

SLICE_SHARDS: Final = 250
SLICE_PAUSE_S: Final = 0.05
REVIEW_INTERVAL_S: Final = 0.5


def plan_failure_marks(
    namespace: NamespaceState, soft: SoftState, planned: list[Command], now: float, at_ms: int
) -> list[Command]:
    """Update a slice of the marks, and those of the shards that `planned` is about to move."""
    marks = namespace.failure_marks
    if not (namespace.drain_targets or marks or soft.drained.reported):
        return []
    departing = dict.fromkeys(_departing(namespace, planned))
    keys = departing | dict.fromkeys(_take_slice(namespace, soft, now))
    jobs = soft.jobs.names() if departing else set()
    failing, parts, recovered, interrupted = [], [], [], []
    for shard in filter(None, map(namespace.shards.get, keys)):
        mark, is_departing = marks.get(shard.key), shard.key in departing
        failures = failures_of(namespace, soft, shard, at_ms)
        if is_departing:
            failures = _recorded_failures(namespace, soft, shard.key, jobs) | failures
            failures = _at_departure(soft, shard, failures, at_ms)
        elif mark is not None and age_s(mark.since_ms, at_ms) < MARKED_MIN_S:
            failures = with_marked(failures, mark)
        if failures:
            attempt_s = max(_attempt_s(soft, shard), 0.0 if mark is None else mark.attempt_s)
            failed_parts = tuple(sorted(failures.items()))
            if is_departing or _is_outdated(mark, attempt_s, failed_parts):
                failing.append((shard.key, attempt_s))
                parts.append((shard.key, failed_parts))
        elif mark is not None:
            recovered.append(shard.key)
        if is_departing:
            series, record = soft.tasks.of_shard(shard), namespace.drained.get(shard.key)
            is_interrupted = series is not None and series.may_be_interruption
            if is_interrupted != (record is not None and record.was_interrupted):
                interrupted.append((shard.key, is_interrupted))
    command = MarkFailures(
        namespace=namespace.info.name,
        failing=tuple(failing),
        parts=tuple(parts),
        recovered=tuple(recovered),
        interrupted=tuple(interrupted),
        at_ms=at_ms,
    )
    return [command] if failing or recovered or interrupted else []


def next_review_at(soft: SoftState, now: float) -> float:
    """When the next slice is due. A new review waits for the namespace's next turn."""
    return now + SLICE_PAUSE_S if soft.drained.reported or soft.drained.to_review else inf


def _departing(namespace: NamespaceState, planned: list[Command]) -> Iterator[str]:
    moves = (move for one in planned if isinstance(one, StartHandoffs) for move in one.moves)
    for move in moves:
        if namespace.drains_with_results(namespace.shards[move.key].executor or ""):
            yield move.key


def _is_outdated(mark: FailureMark | None, attempt_s: float, parts: FailedParts) -> bool:
    """A mark without parts is left as it is, because the cluster may be unable to store them."""
    return mark is None or attempt_s > mark.attempt_s or mark.parts not in ((), parts)


def _recorded_failures(
    namespace: NamespaceState, soft: SoftState, key: str, jobs: Container[str]
) -> Failures:
    """Those of the jobs whose last run failed. A new owner reports them only after its start.

    The record of a job that was removed stays as it is for days, so it must not count.
    """
    records = soft.jobs.records(namespace, key)
    return {JOB + one.job: ONCE for one in records if one.is_failing and one.job in jobs}


def _at_departure(soft: SoftState, shard: Shard, failures: Failures, at_ms: int) -> Failures:
    """Add a start that follows a failed one, or hangs. A new leader can tell both."""
    if shard.key not in soft.unstarted.keys(shard.executor or ""):
        return failures
    if failed_starts_of(shard):
        return failures | {TASK: REPEATED}
    since_ms = soft.unstarted.since_ms(shard)
    has_hung = since_ms is not None and age_s(since_ms, at_ms) >= START_TIMEOUT_S
    return {TASK: HUNG} | failures if has_hung else failures


def _take_slice(namespace: NamespaceState, soft: SoftState, now: float) -> list[str]:
    tracker = soft.drained
    keys = [*islice(tracker.reported, SLICE_SHARDS)]
    for key in keys:
        del tracker.reported[key]
    if not tracker.to_review and now >= tracker.next_review_at:
        tracker.to_review = [*namespace.failure_marks]
        tracker.next_review_at = now + REVIEW_INTERVAL_S
    keys += tracker.to_review[-SLICE_SHARDS:]
    del tracker.to_review[-SLICE_SHARDS:]
    return keys


def _attempt_s(soft: SoftState, shard: Shard) -> float:
    """How long the shard's task takes to fail, in whole seconds so that jitter changes no mark."""
    series, known = soft.tasks.of_shard(shard), soft.failures.get(shard.key)
    if series is not None and series.signal is not None:
        return series.attempt_s // 1
    return 0.0 if known is None else (known.proof_s - PROOF_S) // 1
