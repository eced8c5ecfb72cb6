"""Tells the leader and the readiness check which jobs fail, and which work."""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final

from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.executor.jobs.tenants import Tenant, all_jobs
from shard_coordinator.executor.shards.failures import ERRORS_MAX
from shard_coordinator.protocol import Failures


class FailureReports:
    """The results of one executor's jobs."""

    def __init__(
        self, names: Collection[str], tenants: Mapping[str, Tenant], now_ms: Callable[[], int]
    ) -> None:
        self._names, self._tenants, self._now_ms = names, tenants, now_ms
        self._failing: Final[dict[ShardJob, None]] = {}  # in the order of their last failures

    def update(self, job: ShardJob) -> None:
        """Take note of a job that has arrived, failed or succeeded."""
        self._failing.pop(job, None)
        if job.failed is not None:
            self._failing[job] = None

    def forget(self, job: ShardJob) -> None:
        """Drop a job that no longer runs here."""
        self._failing.pop(job, None)

    def results(self) -> tuple[set[str], set[str], dict[str, float]]:
        """Name the jobs that fail and that have succeeded, with the seconds to each first run."""
        failed, succeeded, now_ms = set(), set(), self._now_ms()
        first_runs_s: dict[str, float] = {}
        for job in all_jobs(self._tenants):
            name = job.definition.name
            if job.has_succeeded:
                succeeded.add(name)
            elif job.failed is not None:
                failed.add(name)
            else:
                due_in_s = (job.ready_ms - now_ms) / 1000
                first_runs_s[name] = min(due_in_s, first_runs_s.get(name, math.inf))
            if len(succeeded) == len(self._names):
                break  # the rest would not change the executor's readiness
        return failed, succeeded, first_runs_s

    def last_error(self, key: str) -> tuple[str, int] | None:
        """Return the text and the fence's epoch of a failing job of the shard, if it has one."""
        for job in self._tenants[key].jobs if key in self._tenants else ():
            if failures := _describe(job, self._now_ms(), with_error=True):
                return failures.error, failures.fence_epoch
        return None

    def by_shard(self) -> dict[str, Failures]:
        """Describe each shard by the job that has failed for the longest time."""
        now_ms = self._now_ms()
        report: dict[str, Failures] = {}
        for job in reversed(self._failing):
            entry = _describe(job, now_ms, with_error=len(report) < ERRORS_MAX)
            if entry is not None and entry.for_s >= report.get(job.record.key, entry).for_s:
                report[job.record.key] = entry
        return report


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
