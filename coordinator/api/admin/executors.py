"""Routes that list, show and evict executors."""

from collections.abc import Sequence
from math import inf
from typing import Any, Final, get_args

import msgspec
from aiohttp import web

from coordinator.api.admin.awaited_work import oldest, shown_status, work_of_executor
from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.admin.previews import preview_drain
from coordinator.api.admin.request_views import executor_requests
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import action_fields, submit_command
from coordinator.api.admin.traffic import traffic_view
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import BY_HOST, EXECUTOR, NS
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http.problems import ApiError
from coordinator.api.http.slices import collect_in_slices
from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.api.schemas.executors import EvictRequest, ExecutorsResponse, ExecutorView
from coordinator.core.commands import Applied, EvictExecutor
from coordinator.core.failures.trackers.call_ports import endpoint_of
from coordinator.core.model.actions import Cordon
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Executor, ExecutorProfile, ExecutorStatus
from coordinator.core.queries.shard_health import Health, executor_health
from coordinator.core.queries.status import ExecutorStats, all_executor_stats, executor_stats
from coordinator.core.queries.unclean_ends import restart_times
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import CordonView, ReturningExecutor

routes: Final = RouteTable()
NO_EXECUTOR: Final = ("executor_not_found",)
_BY_STATUS: Final = Parameter("status", "Filter by status.", choices=get_args(SchedulingStatus))


@routes.read(
    f"{NS}/executors",
    "executors.list_all",
    ExecutorsResponse,
    leader=LeaderForwarding.PREFERRED,
    parameters=(BY_HOST, _BY_STATUS),
)
async def list_executors(ctx: RequestContext[None]) -> web.Response:
    """List executors."""
    namespace, soft = ctx.namespace, soft_state_if_leader(ctx)
    status, host = ctx.query.get("status"), ctx.query.get("host")
    now = ctx.app.clock.monotonic()
    stats = {} if soft is None else all_executor_stats(namespace, soft, now)
    restarts = restart_times(namespace, ctx.app.clock.wall_ms())
    headers = ctx.freshness(namespace)  # the list is at least as new as this
    rows = (
        _executor_view(namespace, executor, stats.get(name), soft, now, restarts_ms=restarts[name])
        for name in sorted(namespace.executors)
        if (executor := namespace.executors.get(name)) is not None
        and host in (None, executor.profile.host)
        and status in (None, shown_status(namespace, soft, executor, now))
    )
    views = await collect_in_slices(rows)
    returning = [
        ReturningExecutor(
            executor=name,
            host=reservation.host,
            version=reservation.version,
            shards=len(namespace.reserved(name)),
            since=timestamp(reservation.since_ms),
            window_s=reservation.window_s,
        )
        for name, reservation in sorted(namespace.reservations.items())
        if status is None and host in (None, reservation.host)
    ]
    return ctx.respond(ExecutorsResponse(executors=views, returning=returning), headers=headers)


@routes.read(
    EXECUTOR, "executors.show", ExecutorView, leader=LeaderForwarding.PREFERRED, errors=NO_EXECUTOR
)
async def show_executor(ctx: RequestContext[None]) -> web.Response:
    """Show an executor."""
    view = _registered_view(ctx)
    if view is None:
        raise ApiError("executor_not_found", f"executor {ctx.executor!r} is not registered")
    soft, now = soft_state_if_leader(ctx), ctx.app.clock.monotonic()
    requests = executor_requests(ctx.namespace, soft, ctx.executor, now, lists_shards=True)
    return ctx.respond_read(msgspec.structs.replace(view, requests=requests), ctx.namespace)


@routes.action(
    f"{EXECUTOR}/evict", "executors.evict", ExecutorView, statuses=(200, 202), errors=NO_EXECUTOR
)
async def evict(ctx: RequestContext[EvictRequest]) -> web.Response:
    """Evict an executor.

    Its heartbeats are rejected from now on, and its shards move when its lease expires.
    """
    running = _registered_view(ctx)
    before = running or _restarting_view(ctx)
    name, force = ctx.executor, ctx.body.force
    incarnation = ctx.body.incarnation or (running.incarnation if running else "")
    command = EvictExecutor(**action_fields(ctx), executor=name, incarnation=incarnation)
    warning = (
        "its shards are reassigned immediately: if the process is still running, they have two"
        f" owners for up to {ctx.namespace.info.lease_bound_s:g} s"
    )
    record = ctx.namespace.executors.get(name)
    skips_lease = force and record is not None and record.predecessor is None

    def respond(_: Applied) -> web.Response:
        after = _registered_view(ctx)
        # A retry may arrive after the executor has left.
        view = msgspec.structs.replace(after or before or _absent_view(ctx), evicted=True)
        # No warning is needed if the executor was restarting, or if it stays registered until a
        # predecessor's lease ends.
        if force and running and after is None:
            view = msgspec.structs.replace(view, warning=warning)
        return ctx.respond(view, 200 if after is None else 202)

    return await submit_command(
        ctx,
        command,
        respond,
        would=f"evict executor {name}" + (" and reassign its shards immediately" if force else ""),
        preview=lambda: preview_drain(ctx, {name}),
        warnings=[warning] if skips_lease else [],
        execute=lambda entry: ctx.app.leader.departures.evict(
            command.namespace, name, entry, force=force
        ),
    )


def respond_executor(ctx: RequestContext[Any]) -> web.Response:
    """Respond to an action on an executor. Its drain or cordon can outlast its registration."""
    view = _registered_view(ctx) or _restarting_view(ctx) or _absent_view(ctx)
    return ctx.respond_read(view, ctx.namespace)


def _absent_view(ctx: RequestContext[Any]) -> ExecutorView:
    profile = ExecutorProfile(host="")
    absent = Executor(id=ctx.executor, incarnation="", profile=profile, joined_at_ms=0)
    return _executor_view(ctx.namespace, absent)


def _registered_view(ctx: RequestContext[Any]) -> ExecutorView | None:
    namespace = ctx.namespace
    executor = namespace.executors.get(ctx.executor)
    if executor is None:
        return None
    soft, now = soft_state_if_leader(ctx), ctx.app.clock.monotonic()
    stats = None if soft is None else executor_stats(namespace, soft, executor.id, now)
    restarts = restart_times(namespace, ctx.app.clock.wall_ms())
    return _executor_view(namespace, executor, stats, soft, now, restarts_ms=restarts[executor.id])


def _restarting_view(ctx: RequestContext[Any]) -> ExecutorView | None:
    """Describe a restarting executor from its reservation, the only record left of it."""
    reservation = ctx.namespace.reservations.get(ctx.executor)
    if reservation is None:
        return None
    executor = Executor(
        id=ctx.executor,
        incarnation=reservation.incarnation,
        profile=ExecutorProfile(
            host=reservation.host, version=reservation.version, status=ExecutorStatus.LEAVING
        ),
        joined_at_ms=reservation.since_ms,
    )
    return _executor_view(ctx.namespace, executor)


def _executor_view(
    namespace: NamespaceState,
    executor: Executor,
    stats: ExecutorStats | None = None,
    soft: SoftState | None = None,
    now: float = 0.0,
    *,
    restarts_ms: Sequence[int] = (),
) -> ExecutorView:
    profile, drain = executor.profile, namespace.drain_of(executor)
    owned = namespace.owned(executor.id)
    usage = live_limits(namespace, lambda _: executor).usage[executor.id]
    health = None if soft is None else executor_health(namespace, soft, executor.id, now)
    recent, has_capacity = (stats.recent_load, stats.has_capacity) if stats else (None, False)
    return ExecutorView(
        executor=executor.id,
        status=shown_status(namespace, soft, executor, now),
        incarnation=executor.incarnation,
        host=profile.host,
        address=profile.address,
        call_address=endpoint_of(profile.call_address),
        zone=profile.zone,
        version=profile.version,
        labels=dict(profile.labels),
        pool=usage.pool,
        max_shards=None if usage.max_shards == inf else int(usage.max_shards),
        max_memory=None if usage.max_memory == inf else int(usage.max_memory),
        memory=usage.memory,
        capacity=profile.capacity,
        load=stats.load if stats else None,
        utilisation=stats.load / profile.capacity if stats and has_capacity else None,
        owned_load=stats.owned_load if stats else None,
        recent_load=recent,
        recent_utilisation=recent / profile.capacity
        if recent is not None and has_capacity
        else None,
        silent=stats.is_silent if stats else None,
        backed_off=stats.backoff if stats else None,
        cut_off=executor.id in soft.cut_off if soft else None,
        health_error=soft.health_checks.error(executor.id) if soft else "",
        traffic=traffic_view(namespace, soft, executor.id) if soft else None,
        requests=executor_requests(namespace, soft, executor.id, now),
        shards=len(owned),
        starting=None if health is None else health[Health.STARTING],
        failing=None if health is None else health[Health.FAILING],
        problem="" if soft is None else soft.reports.warnings.get(executor.id, ""),
        restarts=len(restarts_ms),
        restarted_at=timestamp(restarts_ms[-1]) if restarts_ms else None,
        releasing=sum(s.state is ShardState.RELEASING for s in namespace.outgoing(executor.id)),
        waiting=oldest(work_of_executor(namespace, soft, executor, now)),
        heartbeat_age_s=stats.heartbeat_age_s if stats else None,
        process=stats.process if stats else None,
        joined_at=timestamp(executor.joined_at_ms),
        drain=drain.id if drain else None,
        cordon=cordon_view(namespace.cordon_of(executor)),
        leaving=profile.status is ExecutorStatus.LEAVING,
        back_within_s=namespace.return_window_s(executor) or None,
        evicted=executor.evicted,
    )


def cordon_view(cordon: Cordon | None) -> CordonView | None:
    """Convert a cordon to its response schema."""
    if cordon is None:
        return None
    return CordonView(
        target=f"{cordon.kind}/{cordon.target}",
        reason=cordon.reason,
        by=cordon.by,
        since=timestamp(cordon.since_ms),
        until=None if cordon.until_ms is None else timestamp(cordon.until_ms),
    )
