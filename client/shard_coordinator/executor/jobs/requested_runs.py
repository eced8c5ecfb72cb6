"""Follows the runs that operators request, and reports their progress to the leader.

A request is served by the next run of its job that begins, so waiting requests share one run, and
none gets the result of a run that began before it. The leader may offer a request again, as may a
new leader whose client has retried. Results are therefore kept by ID, and are repeated instead of
the run. A shard that stops forgets its waiting requests, which the leader offers to the next owner.
"""

import logging
from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from shard_coordinator.executor.jobs.attempts import Attempt
from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.executor.jobs.tenants import Tenant
from shard_coordinator.wire.protocol import RequestedRun

_log: Final = logging.getLogger("shard_coordinator.jobs")

_RESULTS_MAX: Final = 10_000  # as many as the leader keeps
_REPEAT_MS: Final = 600_000  # a new leader is not told of older results
_OFF: Final = "the job is off for this shard"
_INTERRUPTED: Final = "the run was interrupted, because its shard stopped"

_Requests = dict[ShardJob, dict[str, RequestedRun]]  # each job's requests, by ID


class _Result(NamedTuple):
    run: RequestedRun
    at_ms: int


class RequestedRuns:
    """The requests that one executor has accepted."""

    def __init__(self, tenants: Mapping[str, Tenant], records: JobRecords) -> None:
        self._tenants, self._records = tenants, records
        self._waiting: Final[_Requests] = {}
        self._running: Final[_Requests] = {}
        self._results: Final = OrderedDict[str, _Result]()

    def accept(self, offer: RequestedRun) -> ShardJob | None:
        """Take an offer, and return its job if that now waits for a run."""
        if (job := self._job_of(offer)) is None:
            return None  # the leader repeats the offer
        result = self._results.get(offer.id)
        begun = self._running.get(job, {}).get(offer.id) if result is None else result.run
        if begun is not None:
            self._records.report_run(replace(begun, epoch=offer.epoch))
            return None
        self._waiting.setdefault(job, {})[offer.id] = offer
        if job.is_off:
            self._refuse(job, _OFF)
            return None
        job.request(offer.requested_ms)
        self._records.report_run(offer)
        return job

    def _job_of(self, offer: RequestedRun) -> ShardJob | None:
        tenant = self._tenants.get(offer.key)
        if tenant is None or tenant.run.handle.epoch != offer.epoch:
            return None
        return next((job for job in tenant.jobs if job.definition.name == offer.job), None)

    def record_begin(self, job: ShardJob, attempt: Attempt) -> None:
        """Give the job's waiting requests to a run that begins."""
        if job.lookup is not None or job not in self._waiting:
            return
        _log.info("job_runs_on_request job=%s shard=%r", job.definition.name, job.record.key)
        running = self._running[job] = {}
        for run in self._waiting.pop(job).values():
            running[run.id] = replace(run, state="running", due_ms=attempt.due_ms)
            self._records.report_run(running[run.id])

    def record_error(self, job: ShardJob, attempt: Attempt) -> None:
        """Follow the error or timeout of a run or a lookup, once the job's record has it."""
        if job.lookup is None:
            self._end_run(job, attempt, "failed", job.record.error)
        else:
            self._refuse(job, job.record.error)

    def record_end(self, job: ShardJob, attempt: Attempt) -> None:
        """Follow the end of a run or a lookup, once the job has its result."""
        if job.is_off:
            self._refuse(job, _OFF)
        elif attempt.has_succeeded:
            self._end_run(job, attempt, "succeeded")
        else:
            self._end_run(job, attempt, "lost", _INTERRUPTED)

    def forget(self, job: ShardJob) -> None:
        """Drop the waiting requests of a job whose shard has stopped."""
        self._waiting.pop(job, None)

    def repeat_reports(self) -> None:
        """Tell a new leader of all open requests and recent results."""
        for runs in (*self._waiting.values(), *self._running.values()):
            for run in runs.values():
                self._records.report_run(run)
        since_ms = self._records.now_ms() - _REPEAT_MS
        for result in self._results.values():
            if result.at_ms >= since_ms:
                self._records.report_run(result.run)

    def _refuse(self, job: ShardJob, error: str) -> None:
        job.cancel_request()
        for run in self._waiting.pop(job, {}).values():
            self._finish(job, replace(run, state="failed", error=error))

    def _end_run(self, job: ShardJob, attempt: Attempt, state: str, error: str = "") -> None:
        for run in self._running.pop(job, {}).values():
            self._finish(
                job, replace(run, state=state, duration_ms=attempt.duration_ms, error=error)
            )

    def _finish(self, job: ShardJob, run: RequestedRun) -> None:
        self._results[run.id] = _Result(run, self._records.now_ms())
        if len(self._results) > _RESULTS_MAX:
            self._results.popitem(last=False)
        self._records.write(job.record)  # so that `job list` agrees, even for a frequent job
        self._records.report_run(run)
