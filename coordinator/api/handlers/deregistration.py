"""The handler for an executor's deregistration."""

from aiohttp import web

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.handlers.executor_access import (
    check_host_scope,
    incarnation_of,
)
from coordinator.api.http.problems import refused
from coordinator.api.http.query import boolean
from coordinator.api.schemas.data_plane import (
    CursorResponse,
)
from coordinator.core.commands import Refused
from coordinator.core.model.types import (
    CloseCause,
    Incarnation,
)


async def deregister(ctx: RequestContext[None]) -> web.Response:
    """Remove an executor that has stopped all its shards, or whose process has exited."""
    executor, incarnation = ctx.executor, incarnation_of(ctx)
    namespace = ctx.namespace
    check_host_scope(ctx.caller, namespace, executor, incarnation)
    if boolean(ctx.query, "exited"):
        exited = Incarnation(executor, incarnation)
        if await ctx.app.leader.departures.report_exit(namespace.info.name, exited):
            return ctx.respond(CursorResponse(cursor=ctx.cursor_of(namespace)), 202)
    elif namespace.closed.get((executor, incarnation)) is not CloseCause.LEFT:
        outcome = await ctx.app.leader.departures.leave(namespace.info.name, executor, incarnation)
        if isinstance(outcome, Refused):
            raise refused(outcome)
    return web.Response(status=204)
