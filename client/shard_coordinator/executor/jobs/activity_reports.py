"""Adds to a heartbeat what `shardctl job list` cannot read from the records."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from heapq import nsmallest
from typing import Final

from msgspec.structs import replace

from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.executor.jobs.dispatcher import Dispatcher
from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.wire.protocol import JobReport

# The protocol sets these.
_LATE_MS: Final = 10_000
_OVERDUE_MAX: Final = 50
_RUNNING_MAX: Final = 1_000


def with_activity(
    reports: Mapping[str, JobReport], jobs: Mapping[str, Job], dispatcher: Dispatcher, now_ms: int
) -> dict[str, JobReport]:
    """Add each job's schedule, and its running and late shards."""
    running = _by_job((job, attempt.began_ms) for job, attempt in dispatcher.running.items())
    overdue = _by_job(dispatcher.waiting_since(now_ms - _LATE_MS))
    return {
        name: replace(
            report,
            schedule=jobs[name].schedule_text,
            running=_oldest(running[name], _RUNNING_MAX, now_ms),
            overdue=_oldest(overdue[name], _OVERDUE_MAX, now_ms),
        )
        for name, report in reports.items()
    }


def _by_job(times_ms: Iterable[tuple[ShardJob, int]]) -> dict[str, list[tuple[int, str]]]:
    by_job = defaultdict(list)
    for job, at_ms in times_ms:
        by_job[job.definition.name].append((at_ms, job.record.key))
    return by_job


def _oldest(times_ms: list[tuple[int, str]], count: int, now_ms: int) -> dict[str, float]:
    return {key: max(0, now_ms - at_ms) / 1000 for at_ms, key in nsmallest(count, times_ms)}
