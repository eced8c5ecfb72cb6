"""Rules that store the records of scheduled jobs."""

from collections.abc import Iterable
from math import inf

from coordinator.core.commands import Applied, Outcome, RecordJobs
from coordinator.core.model.jobs import (
    JOBS_MAX,
    JobRecord,
    JobRecords,
    latest_records,
    with_recovered,
    with_report,
    without_abandoned,
)
from coordinator.core.state.transaction import Transaction


def record(txn: Transaction, command: RecordJobs) -> Outcome:
    """Store the reports of current and previous owners. `count` is the number of changed shards."""
    for key, report in command.records:
        if (shard := txn.shard(key)) is None:
            continue
        before = _records(txn, key)
        if command.is_recovery:
            after = with_recovered(before, report, command.at_ms)
        else:
            after = with_report(before, report, shard, command.executor, command.at_ms)
        if after != before:
            txn.jobs[key] = without_abandoned(after, command.jobs, command.at_ms)
    return Applied(count=len(txn.jobs))


def restore(txn: Transaction, saved: Iterable[tuple[str, JobRecord]], saved_at_ms: int) -> None:
    """Add the records of a backup, except for jobs that have run since.

    A standby's own records come from earlier backups and from drills, so their due times do not
    show which is right. It keeps one only for an attempt after the backup.
    """
    outdated_ms = saved_at_ms if txn.base.info.standby_epoch else -inf
    for key, old in saved:
        kept = (
            own
            for own in _records(txn, key)
            if own.job != old.job or own.attempted_ms > outdated_ms
        )
        records = latest_records([old, *kept])
        if len(records) > 2 * JOBS_MAX:
            continue
        if txn.shard(key) is not None:
            txn.jobs[key] = records
        elif (wake := txn.wake(key)) is not None:
            txn.wakes[key] = wake.replace(jobs=records)


def _records(txn: Transaction, key: str) -> JobRecords:
    records = txn.jobs.get(key, txn.base.jobs.get(key))
    return records or (wake.jobs if (wake := txn.wake(key)) else ())
