"""Keeps each executor's last report on its scheduled jobs, and the verdicts on those jobs."""

from collections.abc import Mapping
from math import inf
from typing import Final

from coordinator.core.failures.health.jobs import FailedJob, JobHealth
from coordinator.core.failures.health.moved_jobs import MovedJob
from coordinator.core.failures.trackers.crashes import PROBATION_S
from coordinator.core.failures.trackers.tasks import FailureSeries
from coordinator.core.model.reports import JobReport
from coordinator.core.planner.whatif import median
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

UNNAMED: Final = ""
"""Stands for all jobs of an executor that reports only the shards that have a failing job."""

TEST_HOLD_S: Final = 30.0
"""For how long balancing does not refill an executor after one of its shards left as a test."""


class JobFailureTracker:
    """The results of one namespace's scheduled jobs."""

    def __init__(self) -> None:
        self._statuses: dict[str, dict[str, JobHealth]] = {}
        self.outages: set[str] = set()
        """The jobs that fail everywhere."""
        self.suspected_at: dict[tuple[str, str], float] = {}
        """By executor and job, since when the job has failed there while it worked elsewhere."""
        self.moved: dict[str, MovedJob] = {}
        """By key, until the job succeeds."""
        self.tested_at: dict[str, float] = {}
        """By executor, when the last of those left it."""
        self.next_moves_at = -inf

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Replace the report of an executor that names its jobs."""
        uptime_s = _uptime_s(namespace, heartbeat)
        jobs = {job: _status(one, heartbeat, uptime_s) for job, one in heartbeat.body.jobs.items()}
        self._replace(heartbeat, jobs)

    def record_unnamed(
        self,
        namespace: NamespaceState,
        heartbeat: Heartbeat,
        series: Mapping[str, FailureSeries],
        started: int,
    ) -> None:
        """Replace the report of any other executor, given the shards that have a failing job.

        It reports no successes, so any other shard counts as working now. It reports an inherited
        failure as one failed run, so only a second is known to have happened there.
        """
        now = heartbeat.received_at
        since = median(one.first_at for one in series.values()) if series else now
        is_old = _uptime_s(namespace, heartbeat) - (now - since) >= PROBATION_S
        failures = {
            key: FailedJob(
                first_at=one.first_at,
                last_at=one.last_at - one.attempt_s if one.count > 1 else None,
                attempt_s=one.attempt_s,
                is_inherited=not one.has_worked,
            )
            for key, one in series.items()
        }
        status = JobHealth(
            shards=started,
            failing=len(series),
            regressed=len(series.keys() - self.moved.keys()),
            failures=failures,
            failing_since=since,
            reports_successes=False,
            version=heartbeat.profile.version,
            is_established=is_old or any(one.has_worked for one in series.values()),
        )
        self._replace(heartbeat, {UNNAMED: status})

    def _replace(self, heartbeat: Heartbeat, jobs: dict[str, JobHealth]) -> None:
        before = self.of_executor(heartbeat.executor)
        for job, status in jobs.items():
            if status.failures and status.is_unsteady(heartbeat.received_at):
                status.unsteady_at = heartbeat.received_at
            elif job in before:
                status.unsteady_at = before[job].unsteady_at
        self._statuses[heartbeat.executor] = jobs

    def forget(self, executor: str) -> None:
        """Drop the report and the failures of an incarnation that has ended.

        A moved shard's job can succeed after its former owner was rolled back. If the new process
        with that name were blamed, it could stay unready: a standby has no successes to clear it.
        """
        self._statuses.pop(executor, None)
        self.tested_at.pop(executor, None)
        for moved in self.moved.values():
            moved.failed_on.pop(executor, None)
            if moved.source == executor:
                moved.is_regression = False

    def of_executor(self, executor: str) -> Mapping[str, JobHealth]:
        """The executor's jobs, by name."""
        return self._statuses.get(executor, {})

    def failing_jobs(self) -> list[str]:
        """Name the jobs that fail for any shard."""
        reports = self._statuses.values()
        return sorted({job for jobs in reports for job in jobs if jobs[job].failing})

    def of_job(self, job: str) -> dict[str, JobHealth]:
        """The job's status on each executor that reports it under this name."""
        return {name: jobs[job] for name, jobs in self._statuses.items() if job in jobs}

    def comparable(self, executor: str, job: str) -> JobHealth | None:
        """The executor's status of a job that another kit may have reported."""
        jobs = self.of_executor(executor)
        if job == UNNAMED:
            return max(jobs.values(), key=_failures_then_last_success, default=None)
        return jobs.get(job) or jobs.get(UNNAMED)

    def failure(self, executor: str, job: str, key: str) -> FailedJob | None:
        """The shard's failure of this job, if the executor lists it."""
        status = self.comparable(executor, job)
        return None if status is None else status.failures.get(key)

    def under_test(self, now: float) -> set[str]:
        """The executors that are about to be blamed or cleared. Balancing does not refill them."""
        return {name for name, at in self.tested_at.items() if now < at + TEST_HOLD_S}

    def awaited_from(self, executor: str) -> list[MovedJob]:
        """The shards that have left the executor, and have no result yet."""
        return [moved for moved in self.moved.values() if moved.source == executor]


def _failures_then_last_success(health: JobHealth) -> tuple[int, float]:
    return health.failing, -inf if health.worked_at is None else health.worked_at


def _uptime_s(namespace: NamespaceState, heartbeat: Heartbeat) -> float:
    return (heartbeat.at_ms - namespace.executors[heartbeat.executor].joined_at_ms) / 1000


def _status(report: JobReport, heartbeat: Heartbeat, uptime_s: float) -> JobHealth:
    now = heartbeat.received_at

    def time_of(age_s: float | None) -> float | None:
        return None if age_s is None else now - age_s

    return JobHealth(
        shards=report.shards,
        failing=report.failing,
        regressed=report.regressed,
        late=report.late,
        failures={
            key: FailedJob(now - one.for_s, time_of(one.last_s), one.ran_s, one.is_inherited)
            for key, one in report.failures.items()
        },
        failing_since=now - report.failing_s,
        worked_at=time_of(report.worked_s),
        period_s=report.period_s,
        version=heartbeat.profile.version,
        is_established=report.worked_s is not None or uptime_s - report.failing_s >= PROBATION_S,
    )
