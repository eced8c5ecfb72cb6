"""Tells which parts of a shard fail, and which of those failures count against a drain.

A shard's parts are its task and each of its jobs. A part that failed before a drain moved the shard
is excused, and the others are not: a broken report must not hide that the task has stopped working.

In a large fleet, some message or job run has always just failed. So a part that has failed only
once is no harm. A rare job also fails only once in an outage, but then it does for many shards.
"""

from collections.abc import Collection, Iterable
from math import inf
from typing import Final

from coordinator.core.failures.health.jobs import FailedJob
from coordinator.core.failures.health.retries import Standing
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.failures.trackers.jobs import UNNAMED
from coordinator.core.failures.trackers.tasks import HANG_MARGIN, FailureSeries
from coordinator.core.model.drained import JOB, ONCE, REPEATED, TASK, DrainedShard, FailureMark
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

Failures = dict[str, int]
"""The severity of each part that has hung or failed since it last worked."""

_SOME_JOB: Final = JOB + UNNAMED


def failures_of(namespace: NamespaceState, soft: SoftState, shard: Shard, at_ms: int) -> Failures:
    """The failures that are reported, and those of the mark that are not yet known to be over."""
    if shard.fate is not None:
        return {TASK: REPEATED} if shard.is_auto_parked else {}
    reported = _job_failures(namespace, soft, shard)
    if severity := _task_severity(namespace, soft, shard):
        reported[TASK] = severity
    mark = namespace.failure_marks.get(shard.key)
    if mark is None:
        return reported
    failures = with_marked(reported, mark)
    has_outlasted = age_s(shard.since_ms, at_ms) >= HANG_MARGIN * mark.attempt_s
    # An owner that has stopped the shard for a move no longer reports its failures.
    if shard.state is ShardState.OWNED and is_confirmed(soft, shard) and has_outlasted:
        return {part: failures[part] for part in reported}
    return failures


def with_marked(failures: Failures, mark: FailureMark | None) -> Failures:
    """Add a mark's failures. The higher severity holds, because a new owner knows of none."""
    if mark is None:
        return failures
    if not mark.parts:
        return failures or {TASK: REPEATED}
    return failures | {part: max(marked, failures.get(part, 0)) for part, marked in mark.parts}


def severity_against(serial: int, record: DrainedShard, failures: Failures) -> int:
    """The highest severity among the parts that this drain does not excuse, or 0."""
    excused = [part for drain, part in record.excused if drain == serial]
    return max((failures[part] for part in failures if not _is_among(part, excused)), default=0)


def are_many(failed_once: int, moved: int) -> bool:
    """Whether too many of a drain's shards have failed once: over a fifth, and at least two."""
    return failed_once > max(1, moved / 5)


def is_confirmed(soft: SoftState, shard: Shard) -> bool:
    """Whether a regular heartbeat has confirmed the start of a drained or marked shard."""
    owner, key = shard.executor, shard.key
    if owner is None:
        return False
    return key not in soft.drained.unconfirmed(owner) and key not in soft.unstarted.keys(owner)


def age_s(since_ms: int, at_ms: int) -> float:
    """The seconds between two wall-clock times. A clock that is set back must not extend a wait."""
    return abs(at_ms - since_ms) / 1000


def _is_among(part: str, parts: Collection[str]) -> bool:
    """A job whose name was not reported may be any job."""
    if part == _SOME_JOB:
        return any(other != TASK for other in parts)
    return part in parts or (part != TASK and _SOME_JOB in parts)


def _task_severity(namespace: NamespaceState, soft: SoftState, shard: Shard) -> int:
    """One failed start is severe: the shard does not run, and its database may be full."""
    known = soft.failures.get(shard.key)
    if shard.executor is None:
        return REPEATED if shard.key in namespace.strikes.failed else 0
    if soft.fails_as_a_whole(shard.executor):
        return REPEATED
    severity, series = 0, soft.tasks.of_shard(shard)
    if series is not None and _is_harm(namespace, shard, series):
        severity = REPEATED if series.is_recurring and not series.may_be_interruption else ONCE
    if known is None or known.standing is Standing.WORKS:
        return severity
    if known.is_task_given_up and not known.futile_runs and _was_interrupted(namespace, shard):
        return severity  # it left its owner for the interruptions that it had before the drain
    # It has failed on an earlier owner. Only after a failed start does a start show that it works.
    return REPEATED if known.is_task_given_up or known.works_since == inf else severity


def _is_harm(namespace: NamespaceState, shard: Shard, series: FailureSeries) -> bool:
    """Whether these failures can mean that the task does not work.

    A task without blocks that raises every 30 s may be waiting for a timeout, or working until its
    connection drops. Its reports are the same. So such failures count as a single one, and only if
    they began with a drain's move. Nor do they excuse the task, which would hide a real outage.
    """
    if not series.may_be_interruption:
        return series.is_down
    record = namespace.drained_record(shard.key)
    is_new = record is not None and not record.was_interrupted
    return is_new and (series.is_down or series.signal is Signal.INTERRUPTION)


def _was_interrupted(namespace: NamespaceState, shard: Shard) -> bool:
    record = namespace.drained_record(shard.key)
    return record is not None and record.was_interrupted


def _job_failures(namespace: NamespaceState, soft: SoftState, shard: Shard) -> Failures:
    """A heartbeat names only the newest failing shards of each job. The records name the others."""
    if (series := soft.tasks.of_task_or_job(shard)) is None:
        return {}
    jobs, key = soft.job_failures.of_executor(shard.executor or ""), shard.key
    failures = {}
    for name, job in jobs.items():
        if key in job.failures:
            failures[JOB + name] = _job_severity(job.failures[key])
        elif job.failing > len(job.failures) and name in _recorded_as_failing(namespace, soft, key):
            failures[JOB + name] = ONCE
    if len(failures) > 1 or series is soft.tasks.of_shard(shard):
        return failures
    # The series belongs to the only job that fails, and has its exact count.
    return {next(iter(failures), _SOME_JOB): REPEATED if series.count > 1 else ONCE}


def _job_severity(failed: FailedJob) -> int:
    if failed.last_at is None:
        return ONCE
    return REPEATED if failed.is_inherited or failed.last_at > failed.first_at else ONCE


def _recorded_as_failing(namespace: NamespaceState, soft: SoftState, key: str) -> Iterable[str]:
    return (record.job for record in soft.jobs.records(namespace, key) if record.is_failing)
