"""Converts the core's records of scheduled jobs to responses."""

from collections.abc import Iterable

from msgspec.structs import asdict, replace

from coordinator.api.dispatch.context import timestamp
from coordinator.core.model.jobs import JobRecord
from coordinator.core.queries.jobs import JobStatus, JobTotals, job_statuses, next_run_ms
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.job_runs import Request, RunState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import JobRunView, JobShardView, JobSummary, JobView


def jobs_of_shard(
    namespace: NamespaceState, soft: SoftState | None, key: str, at_ms: int
) -> list[JobView]:
    """Describe all of a shard's records, even those of jobs that its owner lacks."""
    shard = namespace.shards[key]
    records = namespace.jobs.get(key, ()) if soft is None else soft.jobs.records(namespace, key)
    views = {one.job: _record_view(one, next_run_ms(shard, one, None, at_ms)) for one in records}
    for status in () if soft is None else job_statuses(namespace, soft.jobs, [key], at_ms):
        views[status.record.job] = _status_view(status)
    return list(views.values())


def job_shard_view(status: JobStatus) -> JobShardView:
    """Describe one shard of a job."""
    shard = status.shard
    return JobShardView(key=shard.key, executor=shard.executor, **asdict(_status_view(status)))


def job_summary(name: str, schedules: Iterable[str], totals: JobTotals) -> JobSummary:
    """Describe a job over all shards."""
    return JobSummary(
        name=name,
        schedule=" or ".join(sorted(filter(None, schedules))) or None,
        shards=totals.shards,
        running=totals.running,
        late=totals.late,
        failing=totals.failing,
        longest_run=None if totals.longest_run is None else job_shard_view(totals.longest_run),
        longest_wait=None if totals.longest_wait is None else job_shard_view(totals.longest_wait),
        last_failure=None if totals.last_failure is None else job_shard_view(totals.last_failure),
    )


def job_run_view(request: Request) -> JobRunView:
    """Describe a requested run."""
    run = request.run
    has_result = run.state in (RunState.SUCCEEDED, RunState.FAILED)
    return JobRunView(
        id=run.id,
        job=run.job,
        key=run.key,
        state=run.state,
        requested_at=timestamp(run.requested_ms),
        executor=request.executor,
        due=_time_if_set(run.due_ms),
        duration_s=run.duration_ms / 1000 if has_result else None,
        error=run.error or None,
    )


def _status_view(status: JobStatus) -> JobView:
    view = _record_view(status.record, status.next_ms)
    return replace(view, state=status.state, running_s=status.running_s, late_s=status.late_s)


def _record_view(record: JobRecord, next_ms: int) -> JobView:
    return JobView(
        name=record.job,
        last_run=_time_if_set(record.began_ms),
        last_due=_time_if_set(record.due_ms),
        duration_s=record.duration_ms / 1000 if record.began_ms else None,
        next_run=timestamp(next_ms),
        last_error=record.error or None,
        last_error_at=_time_if_set(record.error_ms),
        state=None,
        running_s=None,
        late_s=None,
    )


def _time_if_set(at_ms: int) -> str | None:
    return timestamp(at_ms) if at_ms else None
