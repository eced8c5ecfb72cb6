"""What only the leader knows of scheduled jobs: reports, requests and unstored records."""

from collections.abc import Iterable, Mapping
from typing import Final

from coordinator.core.commands import Reason, Refused
from coordinator.core.failures.trackers.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.model.jobs import (
    JobRecord,
    JobRecords,
    latest_records,
    with_report,
    without_abandoned,
)
from coordinator.core.model.reports import JobReport
from coordinator.core.model.shard import Fate
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.job_runs import RunRequests

LATENESS_TTL_S: Final = 30.0
"""An executor with late runs reports every 10 s."""


class JobTracker:
    """The scheduled jobs of one namespace."""

    def __init__(self) -> None:
        self._unstored: dict[str, JobRecords] = {}
        self._lateness: dict[str, tuple[float, float]] = {}  # with the time of the report
        self.reports: dict[str, Mapping[str, JobReport]] = {}
        """By executor, once its jobs are known. Empty if it has none."""
        self.runs = RunRequests(self.obstacle)

    def record_reports(self, heartbeat: Heartbeat) -> None:
        """Keep the executor's jobs. A joining heartbeat without any does not prove it has none."""
        body = heartbeat.body
        executor = heartbeat.executor
        if body.jobs or not body.joining:
            self.reports[executor] = body.jobs
        else:
            self.reports.pop(executor, None)

    def names(self) -> set[str]:
        """The jobs that any executor reports."""
        return set[str]().union(*self.reports.values())

    def schedules(self) -> dict[str, set[str]]:
        """The descriptions of each job's schedule. There may be several during a deploy."""
        schedules: dict[str, set[str]] = {}
        for reports in self.reports.values():
            for name, report in reports.items():
                schedules.setdefault(name, set()).add(one_line(report.schedule, ERROR_CHARS_MAX))
        return schedules

    def shard_keys(self, namespace: NamespaceState) -> list[str]:
        """The keys that have a record or a run. Their shards may have been deleted."""
        running = (
            key for jobs in self.reports.values() for job in jobs.values() for key in job.running
        )
        unstored = dict.fromkeys([*self._unstored, *running])
        return [*namespace.jobs, *(key for key in unstored if key not in namespace.jobs)]

    def obstacle(self, namespace: NamespaceState, job: str, key: str) -> Refused | None:
        """Why the shard's job cannot run on request, even after a wait for its owner."""
        shard = namespace.shards.get(key)
        if shard is None or shard.fate is Fate.RETIRED:
            state = "has ended" if key in namespace.wakes.by_key else "does not exist"
            return Refused(Reason.SHARD_NOT_FOUND, f"shard {key!r} {state}")
        if shard.fate is Fate.PARKED:
            return Refused(Reason.SHARD_PARKED, f"shard {key!r} is parked; undrain it to run jobs")
        if (reports := self.reports.get(shard.executor or "")) is None:
            return None
        owner = f"executor {shard.executor} owns shard {key!r}"
        if not reports:
            detail = f"{owner}, but reports no jobs"
            return Refused(Reason.CONFLICT, detail)
        if job not in reports:
            detail = f"{owner}, but has no job {job[:128]!r}; its jobs are {', '.join(reports)}"
            return Refused(Reason.JOB_NOT_FOUND, detail)
        if any(record.job == job and record.is_off for record in self.records(namespace, key)):
            return Refused(
                Reason.CONFLICT, f"job {job!r} is off for shard {key!r}: its schedule is None"
            )
        return None

    def record_unstored(
        self,
        namespace: NamespaceState,
        executor: str,
        reports: Iterable[tuple[str, JobRecord]],
        at_ms: int,
    ) -> None:
        """Keep the records of jobs that run too often for the log."""
        shards = namespace.shards
        for key, report in reports:
            if (shard := shards.get(key)) is not None:
                records = with_report(self._unstored.get(key, ()), report, shard, executor, at_ms)
                self._unstored[key] = without_abandoned(records, (), at_ms)
        if len(self._unstored) > 2 * len(shards):
            self._unstored = {key: kept for key, kept in self._unstored.items() if key in shards}

    def records(self, namespace: NamespaceState, key: str) -> JobRecords:
        """The shard's stored and unstored records."""
        stored, unstored = namespace.jobs.get(key, ()), self._unstored.get(key)
        return latest_records([*unstored, *stored]) if unstored else stored

    def record_lateness(self, executor: str, late_s: float, now: float) -> None:
        """Note for how long the executor's most overdue run has waited."""
        self._lateness[executor] = (late_s, now)

    def lateness(self, now: float) -> dict[str, float]:
        """The seconds by which each executor was late in a recent report."""
        reports = self._lateness.items()
        return {name: late_s for name, (late_s, at) in reports if now - at < LATENESS_TTL_S}

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._lateness.pop(executor, None)
        self.reports.pop(executor, None)
