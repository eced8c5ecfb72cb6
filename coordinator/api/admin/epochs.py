"""The route that raises the epoch floor."""

import asyncio
from itertools import batched
from typing import Final

from aiohttp import web

from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import submit_command
from coordinator.api.dispatch.context import AppContext, RequestContext
from coordinator.api.http.problems import refused
from coordinator.api.schemas.epochs import EpochFloorRequest
from coordinator.core.commands import (
    AbortHandoffs,
    Applied,
    RaiseEpochFloor,
    Refused,
    ReissueEpochs,
)
from coordinator.core.model.types import Claim
from coordinator.core.moves.decisions.deadlines import CLAIMS_MAX
from coordinator.core.state.claims import clock_epoch
from shard_coordinator.views import EpochFloor

routes: Final = RouteTable()


@routes.action(
    "/v1/cluster/epoch-floor",
    "cluster.raise_epoch_floor",
    EpochFloor,
    errors=("namespace_not_found",),
    extra_timeout_s=60.0,
)
async def raise_epoch_floor(ctx: RequestContext[EpochFloorRequest]) -> web.Response:
    """Raise all epochs above a given one.

    Running shards get new epochs without stopping. After a timeout, repeat the request.
    """
    app, above = ctx.app, ctx.body.above

    async def respond(_: Applied) -> web.Response:
        count = await reissue_epochs(app, above)
        response = EpochFloor(
            next_epoch=app.store.state.next_epoch,
            shards=count,
            clock_epoch=clock_epoch(app.clock.wall_ms()),
        )
        return ctx.respond(response)

    command = RaiseEpochFloor(
        above=above, at_ms=app.clock.wall_ms(), by=ctx.actor, reason=ctx.body.reason
    )
    return await submit_command(ctx, command, respond, would=f"raise all epochs above {above}")


async def reissue_epochs(app: AppContext, above: int) -> int:
    """Give new epochs to the owned shards at or below a committed floor. Return their number."""
    count = 0
    for name, namespace in list(app.store.state.namespaces.items()):
        await _withdraw_waiting_moves(app, name, above)
        for executor in list(namespace.executors):
            keys = tuple(key for key, epoch in namespace.owned(executor).items() if epoch <= above)
            for batch in batched(keys, CLAIMS_MAX):
                at_ms = app.clock.wall_ms()
                outcome = await app.store.execute(
                    ReissueEpochs(namespace=name, keys=batch, above=above, at_ms=at_ms)
                )
                if isinstance(outcome, Refused):
                    raise refused(outcome)
                count += outcome.count
            await asyncio.sleep(0)
    return count


async def _withdraw_waiting_moves(app: AppContext, name: str, above: int) -> None:
    """A shard that is being released keeps its epoch, but one that waits for work still serves."""
    view = app.leader.view(name)
    shards = [] if view is None else view[1].work.waiting_moves(view[0])
    claims = tuple(Claim(shard.key, shard.epoch) for shard in shards if shard.epoch <= above)
    for batch in batched(claims, CLAIMS_MAX):
        at_ms = app.clock.wall_ms()
        why = "the epoch floor was raised while the move waited for running work"
        await app.store.execute(AbortHandoffs(namespace=name, claims=batch, at_ms=at_ms, why=why))
