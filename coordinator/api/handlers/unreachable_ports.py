"""The handler by which a router reports the ports for calls that it cannot reach."""

from aiohttp import web

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.core.model.reports import RouterReport


async def report(ctx: RequestContext[RouterReport]) -> web.Response:
    """Let the leader have those ports checked. The report alone moves no shard."""
    if (view := ctx.app.leader.view(ctx.namespace.info.name)) is None:
        raise ApiError("no_leader", "the leader has changed; retry")
    (namespace, soft), now = view, ctx.app.clock.monotonic()
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    soft.ports.record_router(namespace, ctx.body, now, silent=silent, cut_off=soft.cut_off)
    return web.Response(status=204)
