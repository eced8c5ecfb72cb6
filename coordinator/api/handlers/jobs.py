"""The handler by which executors write and read the records of scheduled jobs."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from aiohttp import web
from msgspec import convert
from msgspec.structs import asdict

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.handlers.executor_access import check_host_scope
from coordinator.api.http.problems import ApiError, refused
from coordinator.api.schemas.jobs import JobProgress, JobsRequest, JobsResponse, RequestedRun
from coordinator.core.commands import Applied, RecordJobs, Refused
from coordinator.core.failures.trackers.unasked import is_first_assignment
from coordinator.core.model.jobs import repeats_failed_run
from coordinator.core.model.wakes import Wake
from coordinator.core.moves.trackers.outdated_wakes import OutdatedWakes, Schedules
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.job_runs import Run, RunRequests

INTERVAL_MIN_S: Final = 2.0
"""A crash repeats the runs that ended within one interval."""
BATCHES_PER_S: Final = 100
"""A large fleet gets a longer interval, so that it writes at most so many log entries."""


async def sync(ctx: RequestContext[JobsRequest]) -> web.Response:
    """Commit an executor's records, and return those of the shards that it has started."""
    app, body = ctx.app, ctx.body
    check_host_scope(ctx.caller, ctx.namespace, ctx.executor, body.incarnation)
    if body.records and ctx.namespace.info.window is not None:
        await _store_recovered(ctx)
    if body.records or body.read or body.runs:
        ctx.ready_namespace()  # in a claim window, owners and restored records are incomplete
    await _store(ctx)
    if body.read:
        await app.leader.confirmed()  # a deposed leader may lack the previous owner's last run
    if (view := app.leader.view(ctx.namespace_name)) is None:
        raise ApiError("no_leader", "the leader has changed; retry")
    namespace, tracker, now_ms = view[0], view[1].jobs, app.clock.wall_ms()
    unstored = [one.keyed_record() for one in body.records if one.job not in body.stored_jobs]
    tracker.record_unstored(namespace, ctx.executor, unstored, now_ms)
    if ctx.executor in namespace.executors:
        tracker.record_lateness(ctx.executor, body.late_s, app.clock.monotonic())
    _record_schedules(ctx, namespace, view[1].outdated_wakes, now_ms)
    records = [
        JobProgress.of(key, record)
        for key in body.read
        for record in tracker.records(namespace, key)
    ]
    interval_s = max(INTERVAL_MIN_S, len(namespace.executors) / BATCHES_PER_S)
    runs = _exchange_runs(ctx, namespace, tracker.runs)
    woken = dict(_due_wakes(namespace, body.read))
    return ctx.respond(
        JobsResponse(
            now_ms=now_ms,
            interval_s=interval_s,
            records=records,
            runs=runs,
            used_ms={  # after another owner, the last use is unknown
                key: wake.used_ms
                for key, wake in woken.items()
                if wake.used_ms and is_first_assignment(namespace.shards[key])
            },
            woken_ms={key: wake.at_ms for key, wake in woken.items() if wake.at_ms},
        )
    )


def _record_schedules(
    ctx: RequestContext[JobsRequest], namespace: NamespaceState, wakes: OutdatedWakes, now_ms: int
) -> None:
    body = ctx.body
    report = Schedules(now_ms, body.due_by_ms, body.stored_jobs)
    if body.due_by_ms and wakes.record(namespace, body.incarnation, report):
        ctx.app.leader.wake(ctx.namespace_name)


def _due_wakes(namespace: NamespaceState, keys: Iterable[str]) -> Iterator[tuple[str, Wake]]:
    """Yield the wakes of the shards that no early lookup has started."""
    for key in keys:
        wake, shard = namespace.wakes.by_key.get(key), namespace.shards.get(key)
        if wake is not None and shard is not None and (wake.at_ms or 0) <= shard.since_ms:
            yield key, wake


def _exchange_runs(
    ctx: RequestContext[JobsRequest], namespace: NamespaceState, requests: RunRequests
) -> list[RequestedRun]:
    now = ctx.app.clock.monotonic()
    requests.record(namespace, ctx.executor, (Run(**asdict(run)) for run in ctx.body.runs), now)
    offers = requests.offer(namespace, ctx.executor, now)
    return convert(offers, list[RequestedRun], from_attributes=True)


def _command(ctx: RequestContext[JobsRequest]) -> RecordJobs:
    body, stored, at_ms = ctx.body, ctx.namespace.jobs, ctx.app.clock.wall_ms()
    reports = (one.keyed_record() for one in body.records if one.job in body.stored_jobs)
    return RecordJobs(
        namespace=ctx.namespace_name,
        executor=ctx.executor,
        jobs=body.stored_jobs,
        records=tuple(
            (key, report)
            for key, report in reports
            if not repeats_failed_run(stored.get(key, ()), report, at_ms)
        ),
        at_ms=at_ms,
    )


async def _store_recovered(ctx: RequestContext[JobsRequest]) -> None:
    """Store what an executor knows from its last cluster, before any shard starts here.

    Afterwards it may not own the shards, and their owners would already have read older records.
    The request still fails, so that it is repeated for the shards that do not exist yet.
    """
    store, command = ctx.app.store, replace(_command(ctx), is_recovery=True)
    if ctx.executor in ctx.namespace.executors:
        outcome = store.check(command)
        if isinstance(outcome, Applied) and outcome.count:
            await store.execute(command)


async def _store(ctx: RequestContext[JobsRequest]) -> None:
    store, command = ctx.app.store, _command(ctx)
    if command.records:
        outcome = await store.execute(command)
        if isinstance(outcome, Refused):
            raise refused(outcome)
