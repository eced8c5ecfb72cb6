"""Tells the leader and the readiness check which jobs fail, and which work.

A job that has failed a few times and never succeeded counts against a release, because the other
shards may only not have been due. That holds for scheduled runs alone. All shards look up their
schedules, so lookups are compared with lookups. And people request runs for just those tenants
that have a problem, so such failures count only if the job fails for most shards.
"""

import heapq
import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.executor.jobs.tenants import Tenant, all_jobs
from shard_coordinator.executor.shards.failures import ERRORS_MAX
from shard_coordinator.wire.protocol import Failures, JobFailure, JobReport

_LISTED_MAX: Final = 50  # failing shards that a heartbeat names for each job


@dataclass(slots=True)
class _FailingHere:
    """What this executor has seen of one shard's failing job. Times are the starts of runs."""

    first_ms: int  # of the shard itself, until a run has failed here
    is_inherited: bool
    last_ms: int | None = None
    duration_ms: int = 0
    has_failed_on_schedule: bool = False  # not just in a lookup or an extra run

    def describe(self, now_ms: int) -> JobFailure:
        return JobFailure(
            for_s=_age_s(self.first_ms, now_ms),
            last_s=None if self.last_ms is None else _age_s(self.last_ms, now_ms),
            ran_s=self.duration_ms / 1000,
            is_inherited=self.is_inherited,
        )


class FailureReports:
    """The results of one executor's jobs."""

    def __init__(
        self, names: Collection[str], tenants: Mapping[str, Tenant], now_ms: Callable[[], int]
    ) -> None:
        self._names, self._tenants, self._now_ms = names, tenants, now_ms
        self._failing: Final[dict[ShardJob, _FailingHere]] = {}  # ordered by last failure
        self._on: Final = defaultdict[str, set[ShardJob]](set)
        self._worked_ms: Final[dict[str, int]] = {}
        self._looked_up: Final[set[str]] = set()  # the jobs for which a lookup has worked here

    def record_plan(self, job: ShardJob) -> None:
        """Take note of a job that has arrived, or whose lookup has advanced."""
        name = job.definition.name
        if job.definition.is_per_shard and job.lookup is None:
            self._looked_up.add(name)
        if job.is_off:
            self.forget(job)
            return
        self._on[name].add(job)
        if job.failed is None:
            self._failing.pop(job, None)
        elif job not in self._failing:
            self._failing[job] = _FailingHere(self._now_ms(), is_inherited=True)

    def record_failure(self, job: ShardJob, duration_ms: int) -> None:
        """Take note of a run or a lookup that has just failed."""
        began_ms = self._now_ms() - duration_ms
        self._on[job.definition.name].add(job)
        seen = self._failing.pop(job, None) or _FailingHere(began_ms, is_inherited=False)
        self._failing[job] = seen
        if seen.last_ms is None:
            seen.first_ms = began_ms
        seen.last_ms, seen.duration_ms = began_ms, duration_ms
        seen.has_failed_on_schedule |= job.lookup is None and not job.is_extra_run

    def worked_ms(self, job: ShardJob) -> int:
        """Return when this job last succeeded for any shard, or 0."""
        return self._worked_ms.get(job.definition.name, 0)

    def record_success(self, job: ShardJob) -> None:
        """Take note of a run that has just succeeded."""
        self._failing.pop(job, None)
        self._worked_ms[job.definition.name] = self._now_ms()

    def forget(self, job: ShardJob) -> None:
        """Drop a job that no longer runs here."""
        self._failing.pop(job, None)
        self._on[job.definition.name].discard(job)

    def by_job(self, late: Iterable[ShardJob]) -> dict[str, JobReport]:
        """Describe every job, given the runs that are late. It visits no idle shard."""
        late_counts = Counter(job.definition.name for job in late)
        failing: dict[str, dict[ShardJob, _FailingHere]] = {name: {} for name in self._names}
        for job, seen in self._failing.items():
            failing[job.definition.name][job] = seen
        return {name: self._report(name, failing[name], late_counts[name]) for name in failing}

    def _report(self, name: str, failing: Mapping[ShardJob, _FailingHere], late: int) -> JobReport:
        now_ms, worked_ms = self._now_ms(), self._worked_ms.get(name)
        report = JobReport(
            shards=len(self._on[name]),
            late=late,
            worked_s=None if worked_ms is None else _age_s(worked_ms, now_ms),
        )
        if not failing:
            return report
        newest = heapq.nlargest(_LISTED_MAX, failing, key=lambda job: failing[job].first_ms)
        since_ms = statistics.median_high(seen.first_ms for seen in failing.values())
        schedule = newest[0].schedule
        return replace(
            report,
            failing=len(failing),
            regressed=self._count_regressed(name, failing),
            failing_s=_age_s(since_ms, now_ms),
            period_s=0.0 if schedule is None else schedule.period_ms / 1000,
            failures={job.record.key: failing[job].describe(now_ms) for job in newest},
        )

    def _count_regressed(self, name: str, failing: Mapping[ShardJob, _FailingHere]) -> int:
        new = [seen for seen in failing.values() if not seen.is_inherited]
        fails_for_most = 2 * len(failing) > len(self._on[name])
        lookups_never_work = name not in self._looked_up and any(job.lookup for job in failing)
        if fails_for_most or lookups_never_work:
            return len(new)
        return sum(seen.has_failed_on_schedule for seen in new)

    def regressed_keys(self) -> set[str]:
        """Return the shards with a job that began to fail here."""
        return {job.record.key for job, seen in self._failing.items() if not seen.is_inherited}

    def results(self) -> tuple[set[str], set[str], dict[str, float]]:
        """Name the jobs that began to fail here and that succeeded, and time each first run.

        The lookups of a job's schedules count as a job of their own.
        """
        failed, succeeded, now_ms = set(), set(), self._now_ms()
        first_runs_s: dict[str, float] = {}
        for job in all_jobs(self._tenants):
            name = job.definition.name
            if job.has_succeeded:
                succeeded.add(name)
            elif (seen := self._failing.get(job)) is not None:
                if seen.is_inherited:
                    continue
                if seen.has_failed_on_schedule:
                    failed.add(name)
                elif job.lookup is not None:
                    failed.add(_lookups_of(name))
            else:
                due_in_s = (job.ready_ms - now_ms) / 1000
                first_runs_s[name] = min(due_in_s, first_runs_s.get(name, math.inf))
            if len(succeeded) == len(self._names):
                break  # the rest would not change the executor's readiness
        return failed, succeeded | set(map(_lookups_of, self._looked_up)), first_runs_s

    def by_shard(self) -> dict[str, Failures]:
        """Describe each shard by the job that has failed for the longest time."""
        now_ms = self._now_ms()
        report: dict[str, Failures] = {}
        for job in reversed(self._failing):
            entry = _describe(job, now_ms, with_error=len(report) < ERRORS_MAX)
            if entry is not None and entry.for_s >= report.get(job.record.key, entry).for_s:
                report[job.record.key] = entry
        return report


def _lookups_of(job: str) -> str:
    return f"{job}\nschedule"  # no job has such a name


def _age_s(at_ms: int, now_ms: int) -> float:
    return max(0, now_ms - at_ms) / 1000


def _describe(job: ShardJob, now_ms: int, *, with_error: bool) -> Failures | None:
    """Return the evidence for a heartbeat, unless the last run has succeeded."""
    if (failed := job.failed) is None:
        return None
    return Failures(
        count=failed.count,
        for_s=max(0, now_ms - failed.first_ms) / 1000,
        ran_s=failed.duration_ms / 1000,
        error=redacted(f"job {job.definition.name}: {job.record.error}") if with_error else "",
        fence_epoch=failed.fence_epoch,
        did_work=False,
        needs_job=True,
        may_have_worked=True,  # a park would stop the shard's other jobs
        worked_before=job.has_succeeded,
        is_scheduled=True,
    )
