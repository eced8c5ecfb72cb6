"""Routes that list scheduled jobs, and run one on request."""

import asyncio
import hashlib
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from itertools import batched
from operator import itemgetter
from typing import Final

from aiohttp import web

from coordinator.api.admin.job_views import job_run_view, job_shard_view, job_summary
from coordinator.api.admin.leader_state import leader_view
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.shards import find_shard
from coordinator.api.admin.submit import respond_dry_run
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import NS, SHARD
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http.problems import ApiError, refused
from coordinator.api.http.query import boolean, idempotency_key
from coordinator.api.http.slices import collect_in_slices
from coordinator.core.model.shard import Shard
from coordinator.core.queries.jobs import JobState, JobStatus, JobTotals, job_statuses
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.job_runs import REQUESTS_MAX, Run
from coordinator.core.tracking.jobs import JobTracker
from shard_coordinator.views import JobList, JobRunView, JobShards

routes: Final = RouteTable()

SLICE_SHARDS: Final = 500
LIMIT: Final = 100
LIMIT_MAX: Final = 10_000
_SURPLUS_RATIO: Final = 1.5
"""The worst shards are sorted again at this multiple of the limit. Sorting them after every slice
would cost the limit times the number of slices."""


@routes.read(f"{NS}/jobs", "jobs.list", JobList, leader=LeaderForwarding.REQUIRED)
async def list_jobs(ctx: RequestContext[None]) -> web.Response:
    """List the scheduled jobs, and count their running, late and failing shards."""
    namespace, soft = leader_view(ctx)
    schedules = soft.jobs.schedules()
    totals = defaultdict(JobTotals, {name: JobTotals() for name in schedules})
    async for statuses in _in_slices(ctx, namespace, soft.jobs):
        for status in statuses:
            totals[status.record.job].add(status)
    jobs = [job_summary(name, schedules.get(name, ()), totals[name]) for name in sorted(totals)]
    return ctx.respond_read(JobList(jobs=jobs), namespace)


@routes.read(
    f"{NS}/jobs/{{job}}/shards",
    "jobs.shards",
    JobShards,
    leader=LeaderForwarding.REQUIRED,
    errors=("job_not_found",),
    parameters=(
        Parameter("state", "Filter by state.", choices=tuple(state.value for state in JobState)),
        Parameter("limit", f"Maximum shards. Default: {LIMIT}.", "integer", upper=LIMIT_MAX),
    ),
)
async def list_job_shards(ctx: RequestContext[None]) -> web.Response:
    """List a job's shards, worst first."""
    namespace, soft = leader_view(ctx)
    job, state, limit = ctx.path["job"], ctx.query.get("state"), int(ctx.query.get("limit", LIMIT))
    exists, total = job in soft.jobs.names(), 0
    worst: list[tuple[tuple[object, ...], JobStatus]] = []
    async for statuses in _in_slices(ctx, namespace, soft.jobs):
        of_job = [status for status in statuses if status.record.job == job]
        matching = [status for status in of_job if state is None or status.matches(state)]
        exists |= bool(of_job)
        total += len(matching)
        worst += ((status.worst_first(), status) for status in matching)
        if len(worst) > limit * _SURPLUS_RATIO:
            worst = sorted(worst, key=itemgetter(0))[:limit]
    worst = sorted(worst, key=itemgetter(0))[:limit]
    if not exists:
        raise ApiError("job_not_found", f"no executor has a job named {job[:128]!r}")
    shards = await collect_in_slices(job_shard_view(status) for _, status in worst)
    return ctx.respond_read(JobShards(shards=shards, total=total), namespace)


async def _in_slices(
    ctx: RequestContext[None], namespace: NamespaceState, tracker: JobTracker
) -> AsyncIterator[Iterator[JobStatus]]:
    keys, at_ms = tracker.shard_keys(namespace), ctx.app.clock.wall_ms()
    for batch in batched(keys, SLICE_SHARDS):
        yield job_statuses(namespace, tracker, batch, at_ms)
        await asyncio.sleep(0)


@routes.action(
    f"{SHARD}/jobs/{{job}}/run",
    "jobs.run",
    JobRunView,
    statuses=(202,),
    errors=("job_not_found", "shard_not_found", "shard_parked", "shard_unassigned", "recovering"),
)
async def run_job(ctx: RequestContext[None]) -> web.Response:
    """Run a shard's job once, as soon as its owner has a free slot."""
    job, key, run_id = ctx.path["job"], ctx.key, _run_id(ctx)
    await ctx.app.leader.confirmed()  # no executor would fetch the request from a deposed leader
    namespace, soft = leader_view(ctx)
    if boolean(ctx.query, "dry_run"):
        shard = _runnable_shard(ctx, soft.jobs, job)
        return respond_dry_run(ctx, f"run job {job} of shard {key} on {shard.executor}", key)
    runs, now = soft.jobs.runs, ctx.app.clock.monotonic()
    request = runs.find(namespace, run_id, now)
    if request is None:
        run = Run(id=run_id, job=job, key=key, requested_ms=ctx.app.clock.wall_ms())
        request = runs.add(_runnable_shard(ctx, soft.jobs, job), run, now)
    if request is None:
        detail = f"{REQUESTS_MAX} requested runs have not ended yet; retry later"
        raise ApiError("rate_limited", detail, retry_after_s=1)
    if (request.run.job, request.run.key) != (job, key):
        raise ApiError("idempotency_key_reused", "the key was used for another job or shard")
    return ctx.respond(job_run_view(request), 202)


def _run_id(ctx: RequestContext[None]) -> str:
    """A retry gets the same ID even from another leader, so the owner recognises it."""
    key = idempotency_key(ctx.headers) or secrets.token_hex()
    return hashlib.blake2s(key.encode(), digest_size=12).hexdigest()


def _runnable_shard(ctx: RequestContext[None], tracker: JobTracker, job: str) -> Shard:
    shard, key = find_shard(ctx), ctx.key
    if (obstacle := tracker.obstacle(ctx.namespace, job, key)) is not None:
        raise refused(obstacle)
    if shard.executor is None:
        raise ApiError("shard_unassigned", f"shard {key!r} has no owner to run the job")
    if shard.executor not in tracker.reports:
        raise ApiError("recovering", f"executor {shard.executor} has not reported its jobs yet")
    return shard


@routes.read(
    f"{NS}/job-runs/{{run}}",
    "jobs.show_run",
    JobRunView,
    leader=LeaderForwarding.REQUIRED,
    errors=("job_run_not_found", "recovering"),
)
async def show_run(ctx: RequestContext[None]) -> web.Response:
    """Show the progress or the result of a requested run."""
    namespace, soft = leader_view(ctx)
    run_id, now = ctx.path["run"], ctx.app.clock.monotonic()
    if (request := soft.jobs.runs.find(namespace, run_id, now)) is not None:
        return ctx.respond_read(job_run_view(request), namespace)
    if namespace.executors and now < soft.began_at + namespace.info.lease_bound_s:
        raise ApiError("recovering", "executors may still report this run to the new leader; retry")
    raise ApiError("job_run_not_found", f"the leader knows no requested run {run_id[:64]!r}")
