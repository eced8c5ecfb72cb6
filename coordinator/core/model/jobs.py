"""The record of a shard's scheduled job, and the rules by which a report changes it.

Executors own the schedules. The coordinator only keeps their progress for the next owner.
"""

from collections.abc import Container, Iterable
from typing import Final

from msgspec import Struct

from coordinator.core.model.shard import Shard

JOBS_FORMAT: Final = 5

JOBS_MAX: Final = 32
"""Jobs per executor. A shard also keeps this many records of jobs that its owner lacks."""

UNLISTED_MS: Final = 7 * 86_400_000
"""How long such a record may be overdue. Until then, a rollback of the service still finds it."""

OVERDUE_KEYS_MAX: Final = 50
"""A heartbeat names at most so many late shards for each job."""

OFF_MS: Final = 253_402_300_799_000
"""The next due time of a job that is off: the end of the year 9999."""

CLOCK_SKEW_MS: Final = 60_000
"""A due time that is further in the future was recorded under a wrong clock."""


class JobRecord(Struct, frozen=True, gc=False, array_like=True):
    """One job of one shard. Times are Unix milliseconds, or 0. The field order is stored."""

    job: str
    next_ms: int
    """The earliest due time that has not run."""
    due_ms: int = 0
    """The due time of the last successful run, to which the next two fields also belong."""
    began_ms: int = 0
    duration_ms: int = 0
    error: str = ""
    error_ms: int = 0

    @property
    def is_failing(self) -> bool:
        """Whether no run has succeeded since the error."""
        return self.error_ms > self.began_ms + self.duration_ms

    @property
    def has_only_schedule_error(self) -> bool:
        """Whether the error is not a run's. The kit's `record_errors` defines this format."""
        return self.error.startswith("schedule: ") and " | last run: " not in self.error

    @property
    def attempted_ms(self) -> int:
        """When the last attempt ended, whether or not it succeeded."""
        return max(self.error_ms, self.began_ms + self.duration_ms)

    @property
    def is_off(self) -> bool:
        """Whether the shard has no schedule for the job, and not because its lookup fails."""
        return self.next_ms == OFF_MS and not self.is_failing


JobRecords = tuple[JobRecord, ...]
"""The records of one shard, sorted by job."""


def latest_records(records: Iterable[JobRecord]) -> JobRecords:
    """Keep each job's record with the latest run. Among equals, keep the last."""
    ordered = sorted(records, key=lambda record: (record.job, record.due_ms))
    return tuple({record.job: record for record in ordered}.values())


def with_report(
    records: JobRecords, report: JobRecord, shard: Shard, executor: str, at_ms: int
) -> JobRecords:
    """Add an executor's report, unless it is out of date. Reports may arrive late or twice."""
    if executor == shard.executor:
        limit_ms = at_ms + CLOCK_SKEW_MS
        credible = [old for old in records if old.job != report.job or old.due_ms <= limit_ms]
        return latest_records([*credible, report])
    # A run that ended before a lease was lost need not be repeated.
    owned_until_ms = at_ms if shard.executor is None else shard.since_ms
    if executor in (shard.previous, shard.reserved) and report.due_ms <= owned_until_ms:
        return latest_records([report, *records])
    return records


def repeats_failed_run(records: JobRecords, report: JobRecord, at_ms: int) -> bool:
    """Whether the report still owes a due time, and lacks a failed attempt at it.

    After a restore, an executor sends the records of shards that it once ran, until they are
    confirmed. By then it may own such a shard again, and `with_report` believes an owner. The
    run would get its retries again. An owner does clear the error of a schedule that works again.
    """
    return any(
        (old.job, old.due_ms) == (report.job, report.due_ms)
        and report.attempted_ms < old.error_ms <= at_ms
        and report.next_ms <= old.error_ms
        and not old.has_only_schedule_error
        for old in records
    )


def with_recovered(records: JobRecords, report: JobRecord, at_ms: int) -> JobRecords:
    """Add a record from another cluster, unless a later run or attempt is known."""
    if report.due_ms > at_ms + CLOCK_SKEW_MS:
        return records
    return latest_records(sorted([*records, report], key=lambda record: record.attempted_ms))


def without_abandoned(records: JobRecords, listed: Container[str], at_ms: int) -> JobRecords:
    """Bound the records that renamed and removed jobs leave behind."""
    unlisted = [record for record in records if record.job not in listed]
    if not unlisted:
        return records
    recent = [record for record in unlisted if record.next_ms > at_ms - UNLISTED_MS]
    kept = sorted(recent, key=lambda record: record.next_ms)[-JOBS_MAX:]
    return tuple(record for record in records if record.job in listed or record in kept)
