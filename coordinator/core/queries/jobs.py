"""The state of each shard's scheduled jobs, from its records and its owner's last heartbeat."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from coordinator.core.model.jobs import OFF_MS, OVERDUE_KEYS_MAX, JobRecord
from coordinator.core.model.reports import JobReport
from coordinator.core.model.shard import Fate, Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.jobs import JobTracker

LATE_S: Final = 10.0
"""A run is late once it has waited so long. Executors use the same limit."""
UNREPORTED_LATE_S: Final = 120.0
"""The limit if the owner does not report. The record of a frequent job lags by up to a minute."""
_FREQUENT_MS: Final = 60_000
"""A job with a shorter period has its record written only once in this time."""


class JobState(StrEnum):
    """The state of one job of one shard, worst first."""

    FAILING = "failing"
    LATE = "late"
    RUNNING = "running"
    IDLE = "idle"
    PARKED = "parked"
    OFF = "off"


_RANKS: Final = {state: rank for rank, state in enumerate(JobState)}


class JobStatus(NamedTuple):
    """One job of one shard."""

    shard: Shard
    record: JobRecord
    state: JobState
    next_ms: int
    running_s: float | None = None
    late_s: float | None = None

    def matches(self, state: str) -> bool:
        """A job that is failing or late can also be running."""
        return self.running_s is not None if state == JobState.RUNNING else self.state == state

    def worst_first(self) -> tuple[int, float, float, int, str]:
        """A sort key. Among equals, the job whose last success is oldest comes first."""
        running_s, late_s = self.running_s or 0.0, self.late_s or 0.0
        return _RANKS[self.state], -late_s, -running_s, self.record.began_ms, self.shard.key


@dataclass(slots=True)
class JobTotals:
    """One job, over all shards."""

    shards: int = 0
    running: int = 0
    late: int = 0
    failing: int = 0
    longest_run: JobStatus | None = None
    longest_wait: JobStatus | None = None
    last_failure: JobStatus | None = None

    def add(self, status: JobStatus) -> None:
        """Count a shard."""
        self.shards += status.state not in (JobState.OFF, JobState.PARKED)
        if status.state is JobState.LATE:
            self.late += 1
            waits = (self.longest_wait or status, status)
            self.longest_wait = max(waits, key=lambda one: one.late_s or 0.0)
        if status.running_s is not None:
            self.running += 1
            runs = (self.longest_run or status, status)
            self.longest_run = max(runs, key=lambda one: one.running_s or 0.0)
        if status.state is JobState.FAILING:
            self.failing += 1
            failures = (self.last_failure or status, status)
            self.last_failure = max(failures, key=lambda one: one.record.error_ms)


def job_statuses(
    namespace: NamespaceState, tracker: JobTracker, keys: Iterable[str], at_ms: int
) -> Iterator[JobStatus]:
    """Yield the jobs of these shards, except those that were renamed or removed."""
    registered = tracker.names()
    for shard in filter(None, map(namespace.shards.get, keys)):
        reports = tracker.reports.get(shard.executor or "", {})
        names = registered if shard.executor is None else reports
        records = {record.job: record for record in tracker.records(namespace, shard.key)}
        for name in reports.keys() - records.keys():
            if shard.key in reports[name].running:  # its first lookup of the schedule may hang
                records[name] = JobRecord(name, next_ms=shard.since_ms)
        for record in records.values():
            if record.job in names or not names:
                yield _status(shard, record, reports.get(record.job), at_ms)


def _status(shard: Shard, record: JobRecord, report: JobReport | None, at_ms: int) -> JobStatus:
    next_ms = next_run_ms(shard, record, report, at_ms)
    if shard.state is ShardState.PARKED:
        return JobStatus(shard, record, JobState.PARKED, next_ms)
    running_s = None if report is None else report.running.get(shard.key)
    if record.is_failing:
        return JobStatus(shard, record, JobState.FAILING, next_ms, running_s)
    if record.is_off:
        return JobStatus(shard, record, JobState.OFF, next_ms)
    if (late_s := _late_s(shard, record, report, at_ms)) is not None:
        return JobStatus(shard, record, JobState.LATE, next_ms, running_s, late_s)
    state = JobState.IDLE if running_s is None else JobState.RUNNING
    return JobStatus(shard, record, state, next_ms, running_s)


def next_run_ms(shard: Shard, record: JobRecord, report: JobReport | None, at_ms: int) -> int:
    """The next due time, or `OFF_MS` for a parked shard.

    The record of a frequent job lags by many runs. Unless its owner reports the shard as late,
    those have run, and the next is a whole number of periods after the recorded one.
    """
    if shard.fate is Fate.PARKED:
        return OFF_MS
    if report is None or record.next_ms > at_ms:
        return record.next_ms
    period_ms = record.next_ms - record.due_ms
    if record.is_failing:  # its last success may be many periods ago
        period_ms = round(1000 * report.period_s)
    if not 0 < period_ms < _FREQUENT_MS or _late_s(shard, record, report, at_ms) is not None:
        return record.next_ms
    return at_ms + period_ms - (at_ms - record.next_ms) % period_ms


def _late_s(shard: Shard, record: JobRecord, report: JobReport | None, at_ms: int) -> float | None:
    """Take the owner's figure. Where it gives none, estimate one from the record."""
    if report is not None:
        is_named = shard.key in report.overdue or shard.key in report.running
        if is_named or len(report.overdue) < OVERDUE_KEYS_MAX:
            return report.overdue.get(shard.key)
    # A first run is not late for the time before its shard arrived.
    ready_ms = record.next_ms if record.due_ms else max(record.next_ms, shard.since_ms)
    late_s = (at_ms - ready_ms) / 1000
    if report is None:
        return late_s if late_s >= UNREPORTED_LATE_S else None
    return min(late_s, *report.overdue.values()) if late_s >= LATE_S else None
