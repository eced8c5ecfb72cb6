"""Handlers for liveness, readiness, metrics and the API's own documentation."""

import hashlib
from typing import Any

from aiohttp import web

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http import problems
from coordinator.api.http.encoding import JSON
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import boolean


async def livez(ctx: RequestContext[None]) -> web.Response:
    """Respond 200 while the event loop runs.

    Peers are not checked, or a supervisor would restart nodes during a network partition.
    """
    return _health_response(ctx, {"loop": True})


async def readyz(ctx: RequestContext[None]) -> web.Response:
    """Respond 200 if this node can serve requests, otherwise 503.

    The first 200 lets a rolling update stop the next node. It therefore also requires a link to
    every running member, and everything that the leader has committed. Later ones do not, or one
    broken link would remove two working nodes from a load balancer.
    """
    app, consensus = ctx.app, ctx.app.store.consensus
    is_behind = False
    if not app.has_joined and app.leader_url not in {None, app.settings.api_url}:
        is_behind = await consensus.confirm_current() is False
    status = consensus.status()
    if status.leader is None:
        # The node is not ready in any case, and a member that is down may be the reason.
        has_links = all(peer.connected for peer in status.peers)
    else:
        has_links = app.has_joined or not status.missing_links
    checks = {
        "leader known": status.leader is not None,
        "caught up": app.store.state.cluster_id is not None
        and status.role != "quarantined"
        and status.applied_index == status.commit_index
        and not is_behind,
        "state not outvoted": not app.store.comparison.is_outvoted,
        "disk writable": status.disk_fault is None,
        "not stopping": not app.store.watches.is_closed,
        "peers connected": has_links,
    }
    app.has_joined |= all(checks.values())
    return _health_response(ctx, checks)


async def leader(ctx: RequestContext[None]) -> web.Response:
    """Respond 200 on the leader and 503 elsewhere, for load balancers."""
    return _health_response(ctx, {"leader": ctx.app.leader.is_leading})


async def metrics(ctx: RequestContext[None]) -> web.Response:
    """Return the Prometheus metrics."""
    body, content_type = await ctx.app.metrics.render(ctx.request.headers.get("Accept", ""))
    return ctx.respond_bytes(body, 200, {"Content-Type": content_type})


async def openapi(ctx: RequestContext[None]) -> web.Response:
    """Return the OpenAPI document."""
    return ctx.respond_bytes(await ctx.app.openapi(), 200, {"Content-Type": JSON})


async def problem(ctx: RequestContext[None]) -> web.Response:
    """Explain an error reason."""
    reason = ctx.path["reason"]
    text = problems.describe_reason(reason)
    if text is None:
        raise ApiError("route_not_found", f"unknown error reason {reason[:64]!r}")
    return web.Response(text=text)


def _health_response(ctx: RequestContext[Any], checks: dict[str, bool]) -> web.Response:
    """Return `ok` or `not ok` as text. With `verbose`, list each check first."""
    is_healthy = all(checks.values())
    lines = ["ok" if is_healthy else "not ok"]
    if _is_verbose(ctx):
        lines = [f"[{'+' if ok else '-'}] {check}" for check, ok in checks.items()] + lines
    response = web.Response(text="\n".join(lines) + "\n", status=200 if is_healthy else 503)
    if cluster_id := ctx.app.store.state.cluster_id:
        # Lets a client recognize its cluster before it sends a token. Recoveries keep this part.
        origin = cluster_id.partition(".")[0]
        response.headers["X-Cluster-Hash"] = hashlib.sha256(origin.encode()).hexdigest()[:32]
    return response


def _is_verbose(ctx: RequestContext[Any]) -> bool:
    return ctx.query.get("verbose") == "" or boolean(ctx.query, "verbose")
