"""The handler by which an executor offers the places of its idle shards."""

from aiohttp import web

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.handlers.executor_access import check_host_scope
from coordinator.api.http.problems import ApiError
from coordinator.api.schemas.data_plane import IdleOfferRequest
from shard_coordinator.wire.protocol import IdleOfferAnswer


async def offer(ctx: RequestContext[IdleOfferRequest]) -> web.Response:
    """Wait until other shards need the places, and tell the executor how many to free."""
    body, namespace = ctx.body, ctx.ready_namespace()
    check_host_scope(ctx.caller, namespace, ctx.executor, body.incarnation)
    record = namespace.executors.get(ctx.executor)
    if record is None or record.incarnation != body.incarnation:
        raise ApiError(
            "executor_not_found", f"this incarnation of {ctx.executor!r} is not a member"
        )
    with ctx.app.polls.slot():
        count = await ctx.app.leader.idle_offers.offer(
            ctx.namespace_name, ctx.executor, body.count, body.idle_s
        )
    return ctx.respond(IdleOfferAnswer(end=count))
