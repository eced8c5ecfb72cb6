"""The record of a shard's scheduled job, and the rules by which a report changes it.

Executors own the schedules. The coordinator only keeps their progress for the next owner.

For example, an hourly job succeeded at 10:00. Its run of 11:00 failed, and was given up:

    due_ms        10:00:00   the due time of the last successful run
    began_ms      10:00:02   when that run began
    duration_ms    0:00:05   so it ended at 10:00:07
    error_ms      11:00:09   when the last failed attempt ended
    attempted_ms  11:00:09   the later of those two ends
    next_ms       12:00:00   the earliest due time that has not run

Of two records, the one with the later `due_ms` is newer. A failure does not change `due_ms`, so
records with the same one can differ. These times come from executors' clocks. `at_ms` is the
leader's time at a report, and shows whether they are plausible.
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
        # The owner's report also replaces a later run, if that was recorded under a wrong clock.
        limit_ms = at_ms + CLOCK_SKEW_MS
        credible = [old for old in records if old.job != report.job or old.due_ms <= limit_ms]
        return latest_records([*credible, report])
    # A run that ended before a lease was lost need not be repeated.
    owned_until_ms = at_ms if shard.executor is None else shard.since_ms
    if executor in (shard.previous, shard.reserved) and report.due_ms <= owned_until_ms:
        return latest_records([report, *records])
    return records


def repeats_failed_run(records: JobRecords, report: JobRecord, at_ms: int) -> bool:
    """Whether storing the report would make a failed run due again.

    After a restore, an executor sends the records of shards that it once ran, until they are
    confirmed. By then it may own such a shard again, and `with_report` believes an owner. In the
    example above, a report from 10:30 would set `next_ms` back to 11:00, and that run would get
    its retries again.
    """
    return any(_predates_failure(report, old, at_ms) for old in records)


def _predates_failure(report: JobRecord, old: JobRecord, at_ms: int) -> bool:
    if (old.job, old.due_ms) != (report.job, report.due_ms):
        return False
    # A schedule's error is no failed run, and an owner clears it once the schedule works again.
    is_failed_run = not old.has_only_schedule_error
    is_plausible = old.error_ms <= at_ms
    is_unknown_to_report = report.attempted_ms < old.error_ms
    was_due_by_then = report.next_ms <= old.error_ms
    return is_failed_run and is_plausible and is_unknown_to_report and was_due_by_then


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
