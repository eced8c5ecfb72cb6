"""Keeps a replicated mark on each shard that fails on a drained executor, or after leaving one.

A shard that leaves with a mark was already broken, and does not count against the drain. One that
gets its mark later stays in flight, and is part of the drain's result.

The executors' reports alone would not do. A new leader has none, and a failing shard that is tried
on another executor is reported as starting. Both would make a bad result look good. A mark stays
until there is evidence that the shard works.
"""

from collections.abc import Iterator
from itertools import islice
from math import inf
from typing import Final

from coordinator.core.commands import Command, MarkFailures, StartHandoffs
from coordinator.core.health.retries import PROOF_S, Standing
from coordinator.core.health.verdict import Signal
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import failed_starts_of
from coordinator.core.tracking.failures.tasks import HANG_MARGIN, FailureSeries
from coordinator.core.tracking.soft_state import SoftState

MARKED_MIN_S: Final = 10.0
"""A retry may succeed at once, while the database is still too busy for more starts."""

SLICE_SHARDS: Final = 250
SLICE_PAUSE_S: Final = 0.05
REVIEW_INTERVAL_S: Final = 0.5


def is_failing(namespace: NamespaceState, soft: SoftState, shard: Shard, at_ms: int) -> bool:
    """Whether the shard is reported as failing, or has a mark and is not yet known to work."""
    if shard.fate is not None:
        return shard.is_auto_parked
    if _has_reported_failure(namespace, soft, shard):
        return True
    mark = namespace.failure_marks.get(shard.key)
    if mark is None:
        return False
    has_outlasted = age_s(shard.since_ms, at_ms) >= HANG_MARGIN * mark.attempt_s
    # An owner that has stopped the shard for a move no longer reports its failures.
    return not (shard.state is ShardState.OWNED and is_confirmed(soft, shard) and has_outlasted)


def is_confirmed(soft: SoftState, shard: Shard) -> bool:
    """Whether a regular heartbeat has confirmed the start of a drained or marked shard."""
    owner, key = shard.executor, shard.key
    if owner is None:
        return False
    return key not in soft.drained.unconfirmed(owner) and key not in soft.unstarted.keys(owner)


def age_s(since_ms: int, at_ms: int) -> float:
    """The seconds between two wall-clock times. A clock that is set back must not extend a wait."""
    return abs(at_ms - since_ms) / 1000


def _has_reported_failure(namespace: NamespaceState, soft: SoftState, shard: Shard) -> bool:
    if shard.executor is None:
        return shard.key in namespace.strikes.failed
    series = soft.tasks.of_task_or_job(shard)
    if (series and _is_harm(namespace, shard, series)) or soft.is_store_failing(shard.executor):
        return True
    known = soft.failures.get(shard.key)
    if known is None or known.standing is Standing.WORKS:
        return False
    # It has failed on an earlier owner. Only after a failed start does a start show that it works.
    return known.starts is None or known.works_since == inf


def _is_harm(namespace: NamespaceState, shard: Shard, series: FailureSeries) -> bool:
    """Whether these failures mean that the shard does not work.

    A task without blocks that raises every 30 s may be waiting for a timeout, or working until its
    connection drops. Its reports are the same. So such failures count only if they began with a
    drain's move. Nor do they mark a shard as already broken, which would hide a real outage.
    """
    if not series.may_be_interruption:
        return series.is_down
    record = namespace.drained_record(shard.key)
    is_new = record is not None and not record.was_interrupted
    return is_new and (series.is_down or series.signal is Signal.INTERRUPTION)


def plan_failure_marks(
    namespace: NamespaceState, soft: SoftState, planned: list[Command], now: float, at_ms: int
) -> list[Command]:
    """Update a slice of the marks, and those of the shards that `planned` is about to move."""
    marks = namespace.failure_marks
    if not (namespace.drain_targets or marks or soft.drained.reported):
        return []
    departing = dict.fromkeys(_departing(namespace, planned))
    keys = departing | dict.fromkeys(_take_slice(namespace, soft, now))
    failing, recovered, interrupted = [], [], []
    for shard in filter(None, map(namespace.shards.get, keys)):
        mark = marks.get(shard.key)
        is_departing = shard.key in departing
        if is_failing(namespace, soft, shard, at_ms) or (is_departing and _is_retried(soft, shard)):
            attempt_s = _attempt_s(soft, shard)
            if mark is None or attempt_s > mark.attempt_s:
                failing.append((shard.key, attempt_s))
            continue
        if mark is not None and (is_departing or age_s(mark.since_ms, at_ms) >= MARKED_MIN_S):
            recovered.append(shard.key)
        if is_departing:
            series, record = soft.tasks.of_shard(shard), namespace.drained.get(shard.key)
            is_interrupted = series is not None and series.may_be_interruption
            if is_interrupted != (record is not None and record.was_interrupted):
                interrupted.append((shard.key, is_interrupted))
    command = MarkFailures(
        namespace=namespace.info.name,
        failing=tuple(failing),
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


def _is_retried(soft: SoftState, shard: Shard) -> bool:
    """Whether the shard is starting after a failed start. Its strikes outlast an election."""
    return failed_starts_of(shard) > 0 and shard.key in soft.unstarted.keys(shard.executor or "")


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
