"""The route that shows the state of pools and ceilings."""

from typing import Final

from aiohttp import web

from coordinator.api.admin.leader_state import leader_view
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import NS
from coordinator.api.dispatch.route import LeaderForwarding
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.queries.pools import pool_statuses
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import describe_wait
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import PoolsPage, PoolView

routes: Final = RouteTable()


@routes.read(f"{NS}/pools", "pools.list_all", PoolsPage, leader=LeaderForwarding.REQUIRED)
async def list_pools(ctx: RequestContext[None]) -> web.Response:
    """List the pools, with their waiting shards."""
    namespace, soft = leader_view(ctx)
    pools = pool_views(namespace, soft, ctx.app.clock.monotonic())
    return ctx.respond_read(PoolsPage(has_limits=namespace.has_limits, pools=pools), namespace)


def pool_views(namespace: NamespaceState, soft: SoftState, now: float) -> list[PoolView]:
    """Describe every pool, including the default one."""
    return [
        PoolView(
            pool=status.name,
            executors=status.executors,
            available=status.available,
            shards=status.shards,
            load=status.load,
            memory=status.memory,
            waiting=status.waiting,
            waiting_reason=status.obstacle,
            waiting_why=status.example and describe_wait(namespace, status.example),
            waiting_example=status.example,
            outside=status.outside,
            may_run_outside=status.may_run_outside,
            over_ceiling=status.over_ceiling,
            needed=status.needed,
        )
        for status in pool_statuses(namespace, soft, build_fleet(namespace, soft, now))
    ]
