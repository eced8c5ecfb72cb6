"""The handler for heartbeats. Each takes the cheapest of these paths that applies.

- `_renew_without_list` leaves the list of shards undecoded, if the leader can do without it.
- `_renew` decodes the whole body, and changes only the leader's memory.
- `_commit_heartbeat` follows it if the heartbeat needs a log entry, or is rejected.

`_large_heartbeat` makes the same choice for a body that must be decoded in slices.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from aiohttp import web
from msgspec import Raw
from msgspec.structs import replace

from coordinator.api.dispatch.context import AppContext, BaseContext, RequestContext
from coordinator.api.dispatch.shared import Defer, Reply, Result, SharedHandler
from coordinator.api.handlers.heartbeat_request import authorized_heartbeat
from coordinator.api.handlers.heartbeat_response import heartbeat_response
from coordinator.api.handlers.large_heartbeats import LargeHeartbeatReader
from coordinator.api.http.encoding import make_decoder
from coordinator.api.http.problems import refused
from coordinator.api.http.sliced_decoding import SLICE_BYTES
from coordinator.api.schemas.data_plane import HeartbeatResponse
from coordinator.core.commands import Refused
from coordinator.core.model.reports import HeartbeatRequest
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.leader.heartbeats import ConfirmedTerm

BATCH_DELAY_S: Final = 0.02
"""How long a heartbeat waits to share a leadership confirmation: 1% of the usual interval. This
caps confirmation rounds at 50 per second."""
LARGE_FLEET: Final = 500
"""From this many executors in a namespace, the longer delay below applies."""
LARGE_BATCH_DELAY_RATIO: Final = 1 / 32
LARGE_BATCH_DELAY_MAX_S: Final = 0.064
"""A large fleet's delay is the above fraction of the heartbeat interval, up to this limit. Larger
batches are cheaper, because each batch starts with cold CPU caches. But a connection carries only
one heartbeat per delay, so with a longer one, executors that share it would lose their leases."""


@SharedHandler
def heartbeat(ctx: BaseContext) -> Result:
    """Renew an executor's lease and record its load.

    The body is decoded only now, after the leadership confirmation. Bodies decoded before the wait
    would evict each other from the CPU cache.
    """
    app, name, confirmed = ctx.app, ctx.namespace_name, ctx.confirmed
    if confirmed is None:
        raise TypeError("the heartbeat route must require the leader")
    if len(ctx.payload) > SLICE_BYTES:
        return Defer(partial(_large_heartbeat, confirmed))
    heartbeats = app.leader.heartbeats
    may_have_list = b"shards" in ctx.payload  # both JSON and MessagePack spell out field names
    if may_have_list and heartbeats.can_skip_list(
        name, ctx.path["executor"], ctx.received_at, confirmed
    ):
        response = _renew_without_list(
            ctx, _decode_without_list(ctx.headers, ctx.payload), confirmed
        )
        if response is not None:
            return Reply(response)
    return _renew(ctx, ctx.decode_body(), confirmed)


async def _large_heartbeat(
    confirmed: ConfirmedTerm, ctx: RequestContext[Any]
) -> web.Response | None:
    """Like `heartbeat`, but other work runs while the body is decoded."""
    heartbeats, name = ctx.app.leader.heartbeats, ctx.namespace_name
    if heartbeats.can_skip_list(name, ctx.executor, ctx.received_at, confirmed):
        body = await LargeHeartbeatReader(ctx).read(_UndecodedShards)
        can_still_skip = not heartbeats.is_recovering(name, ctx.received_at)
        if can_still_skip and (response := _renew_without_list(ctx, body, confirmed)):
            return ctx.respond(response)
    result = _renew(ctx, await LargeHeartbeatReader(ctx).read(HeartbeatRequest), confirmed)
    return ctx.respond(result.record) if isinstance(result, Reply) else await result.run(ctx)


def _renew(ctx: BaseContext, body: HeartbeatRequest, confirmed: ConfirmedTerm) -> Reply | Defer:
    app, name = ctx.app, ctx.path["namespace"]
    report = authorized_heartbeat(ctx, body)
    if body.failing:
        fences = ((key, f.fence_epoch, "") for key, f in body.failing.items() if f.fence_epoch)
        app.leader.shard_reports.record_fences(name, fences)
    result = app.leader.heartbeats.try_heartbeat(name, report, confirmed)
    if result is None:
        return Defer(partial(_commit_heartbeat, report, confirmed))
    return Reply(heartbeat_response(app, report, result))


class _UndecodedShards(HeartbeatRequest, frozen=True, kw_only=True):
    """A heartbeat whose shard list, which takes most of the time to decode, stays encoded."""

    shards: Raw = Raw(b"")  # type: ignore[assignment]


_decode_without_list: Final = make_decoder(
    _UndecodedShards, has_msgpack=True, is_optional=False, unique_keys=False
)


def _renew_without_list(
    ctx: BaseContext, body: HeartbeatRequest, confirmed: ConfirmedTerm
) -> HeartbeatResponse | None:
    """Renew a lease cheaply. Return None if the heartbeat needs the usual handling."""
    if not body.shards or body.joining:
        return None
    report = authorized_heartbeat(ctx, replace(body, shards=None))
    report.is_list_unread = True
    result = ctx.app.leader.heartbeats.try_heartbeat(ctx.namespace_name, report, confirmed)
    return None if result is None else heartbeat_response(ctx.app, report, result)


async def _commit_heartbeat(
    report: Heartbeat, confirmed: ConfirmedTerm, ctx: RequestContext[Any]
) -> web.Response:
    """Commit the join, profile change or claims in a heartbeat, or raise its rejection."""
    result = await ctx.app.leader.heartbeats.heartbeat(ctx.namespace_name, report, confirmed)
    if isinstance(result, Refused):
        raise refused(result)
    return ctx.respond(heartbeat_response(ctx.app, report, result))


def batch_delay_s(app: AppContext, path: Mapping[str, str]) -> float | None:
    """Return how long a heartbeat may wait to share a leadership confirmation.

    Returns None for an unknown executor. Its join needs the ordinary path, so trying the fast path
    would cost a second confirmation.
    """
    state = app.store.state.namespaces.get(path["namespace"])
    if state is None or path["executor"] not in state.executors:
        return None
    if len(state.executors) < LARGE_FLEET:
        return BATCH_DELAY_S
    interval_s = state.info.policy.heartbeat_interval_s
    return min(LARGE_BATCH_DELAY_RATIO * interval_s, LARGE_BATCH_DELAY_MAX_S)
