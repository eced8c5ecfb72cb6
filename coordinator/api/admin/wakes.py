"""The route that lists sleeping keys."""

from itertools import islice
from typing import Final

from aiohttp import web

from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.shards import PAGE_PARAMETERS, asleep_until_ms, page_limit
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import BY_SHARD, NS
from coordinator.api.dispatch.route import LeaderForwarding
from coordinator.api.http.page_tokens import WakePosition
from coordinator.core.state.time_order import TimeOrder
from shard_coordinator.views import WakesPage, WakeView

routes: Final = RouteTable()


@routes.read(
    f"{NS}/wakes",
    "shards.wakes",
    WakesPage,
    leader=LeaderForwarding.PREFERRED,
    parameters=(BY_SHARD, *PAGE_PARAMETERS),
)
async def list_wakes(ctx: RequestContext[None]) -> web.Response:
    """List the sleeping keys, earliest wake first."""
    asleep, limit, token = _matching(ctx), page_limit(ctx), ctx.query.get("page")
    start = WakePosition.parse(token) if token else WakePosition(0, "")
    entries = [*islice(asleep.starting_at(*start), limit + 1)]
    page = WakesPage(
        wakes=[WakeView(key, timestamp(at_ms)) for at_ms, key in entries[:limit]],
        total=len(asleep),
        next_page=str(WakePosition(*entries[limit])) if len(entries) > limit else None,
    )
    return ctx.respond_read(page, ctx.namespace)


def _matching(ctx: RequestContext[None]) -> TimeOrder:
    namespace, key = ctx.namespace, ctx.query.get("shard")
    if key is None:
        return namespace.wakes.asleep
    matching = TimeOrder()
    if (wake_ms := asleep_until_ms(namespace, key)) is not None:
        matching.add(wake_ms, key)
    return matching
