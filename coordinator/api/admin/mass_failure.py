"""Routes that show a mass failure and resume failover."""

from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.leader_state import leader_view
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import submit_command
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import NS
from coordinator.api.http.problems import refused
from coordinator.api.schemas.actions import ReasonRequest
from coordinator.core.commands import Refused
from coordinator.core.ownership.decisions.mass_failure import proceed_command
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator.views import AlarmView, MassFailureView

routes: Final = RouteTable()


@routes.read(f"{NS}/mass-failure", "outages.show", MassFailureView)
async def show_mass_failure(ctx: RequestContext[None]) -> web.Response:
    """Show whether a mass failure has paused failover."""
    return _respond(ctx)


@routes.action(f"{NS}/mass-failure/proceed", "outages.proceed", MassFailureView)
async def proceed(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """Resume failover for the executors that are unresponsive now."""
    namespace, soft = leader_view(ctx)
    now, at_ms = ctx.app.clock.monotonic(), ctx.app.clock.wall_ms()
    # The command lists the executors, so it does not affect any that fail before it commits.
    command = proceed_command(
        namespace, soft, now, by=ctx.actor, reason=ctx.body.reason, at_ms=at_ms
    )
    if isinstance(command, Refused):
        raise refused(command)
    names = [entry.executor for entry in command.given_up]
    return await submit_command(
        ctx,
        command,
        lambda _: _respond(ctx),
        would=f"fail over {len(names)} unresponsive executors in namespace {namespace.info.name}",
        shards=sum(len(namespace.owned(name)) for name in names),
    )


def _respond(ctx: RequestContext[Any]) -> web.Response:
    return ctx.respond_read(_mass_failure_view(ctx.namespace), ctx.namespace)


def _mass_failure_view(namespace: NamespaceState) -> MassFailureView:
    alarm = namespace.info.mass_failure
    if alarm is None:
        return MassFailureView(
            namespace=namespace.info.name,
            state="none",
            since=None,
            silent=0,
            total=len(namespace.executors),
            executors=[],
            proceeded_at=None,
            by="",
            reason="",
            given_up=0,
        )
    return MassFailureView(
        namespace=namespace.info.name,
        state="holding" if alarm.is_holding else "proceeded",
        since=timestamp(alarm.since_ms),
        silent=alarm.silent,
        total=alarm.total,
        executors=list(alarm.executors),
        proceeded_at=None if alarm.proceeded_ms is None else timestamp(alarm.proceeded_ms),
        by=alarm.by,
        reason=alarm.reason,
        given_up=sum(executor.given_up for executor in namespace.executors.values()),
    )


def alarm_views(namespace: NamespaceState) -> list[AlarmView]:
    """List the active alarms of a namespace."""
    alarm = namespace.info.mass_failure
    if alarm is None:
        return []
    state, since = "holding" if alarm.is_holding else "proceeded", timestamp(alarm.since_ms)
    return [
        AlarmView(namespace=namespace.info.name, alarm="mass_failure", state=state, since=since)
    ]
