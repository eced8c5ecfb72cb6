"""Handlers for routers: owner lookups and the routing table."""

import math
import re
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, Literal

from aiohttp import web
from msgspec import UNSET

from coordinator.api.auth.permissions import Permission
from coordinator.api.dispatch.context import AppContext, BaseContext, RequestContext
from coordinator.api.dispatch.shared import Defer, EncodedReply, Reply, Result, SharedHandler, Wait
from coordinator.api.http.cursor import Cursor, CursorPosition
from coordinator.api.http.pacer import FREE_ROWS
from coordinator.api.http.problems import ApiError, invalid, refused
from coordinator.api.http.query import boolean, parse_seconds
from coordinator.api.http.routing_cache import EncodedTable, RoutingCacheKey, accepts_gzip
from coordinator.api.schemas.data_plane import MissingOwner, OwnersRequest, OwnersResponse
from coordinator.core.commands import Reason, Refused
from coordinator.core.model.shard import Fate, Shard, ShardState, key_error
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import describe_wait
from coordinator.core.state.routing import is_routable
from coordinator.store.watches import ROUTES
from shard_coordinator.wire.protocol import CallKeysAnswer, DepartedAnswer, NextOwner, OwnerAnswer

OWNER_WAIT_S: Final = 2.0
"""How long a lookup waits for a shard to be assigned, which normally takes milliseconds."""
OWNERS_WAIT_S: Final = 0.1
"""The same for a lookup of several shards, in which one shard delays the others."""
ROOM_RETRY_S: Final = 0.5
"""When to repeat a lookup in a full namespace whose shards end. The node does not wait itself,
because a flood of new keys would use up its long-poll slots."""
SENT_BYTES_PER_ROW: Final = 1_024
"""Sending this much over TLS takes about as long as building one row of a response."""

_TABLE_AGE: Final = re.compile(r"(?:^|,) *table-age=([^,]*)")
_OWNED_STATES: Final[Mapping[ShardState, Literal["owned", "preparing", "releasing"]]] = {
    ShardState.OWNED: "owned",
    ShardState.PREPARING: "preparing",
    ShardState.RELEASING: "releasing",
}


@SharedHandler
def owner(ctx: BaseContext) -> Result:
    """Return a shard's owner. In an open namespace, create the shard if necessary."""
    namespace = ctx.ready_namespace()
    shard = namespace.shards.get(ctx.key)
    if shard is None or not is_routable(shard):
        return Defer(_wait_for_owner)
    return Reply(_owner_response(ctx.app, namespace, shard), namespace)


def _owner_response(app: AppContext, namespace: NamespaceState, shard: Shard) -> OwnerAnswer:
    record = None if shard.executor is None else namespace.executors.get(shard.executor)
    if record is None:
        detail = f"shard {shard.key!r} has no owner at the moment"
        if shard.reserved:
            detail += f": it is reserved for {shard.reserved!r}, which is restarting"
        elif wait := describe_wait(namespace, shard.key):
            detail += f": {wait}"
        raise ApiError("shard_unassigned", detail)
    target = None if shard.target is None else namespace.executors.get(shard.target)
    next_owner = None
    if target is not None:
        next_owner = NextOwner(executor=target.id, address=target.profile.address)
    return OwnerAnswer(
        namespace=namespace.info.name,
        key=shard.key,
        executor=record.id,
        address=record.profile.address,
        host=record.profile.host,
        epoch=shard.epoch,
        state=_OWNED_STATES[shard.state],
        next=next_owner,
        cursor=app.cursor_of(namespace),
    )


async def _wait_for_owner(ctx: RequestContext[Any]) -> web.Response:
    """Create the shard if it is missing, and wait for the leader to assign it."""
    app, namespace, key = ctx.app, ctx.namespace, ctx.key
    name = namespace.info.name
    is_open = namespace.info.kind is NamespaceKind.OPEN
    may_create = ctx.caller.may(Permission.CREATE)
    create = boolean(ctx.query, "create", default=is_open and may_create)
    if create and not may_create:
        raise ApiError("forbidden", f"create=true needs the {Permission.CREATE.value!r} permission")
    shard = namespace.shards.get(key)
    if shard is not None and shard.fate is not Fate.RETIRED:
        _check_not_parked(shard)
    elif is_open and create:
        app.access.check_shard_creation(ctx.request)
    else:
        raise ApiError("shard_not_found", f"no shard {key!r} in namespace {name!r}")
    if not app.leader.is_leading:
        # The pipeline retries `shard_unassigned` on the leader.
        reason = "no_leader" if app.leader_url is None else "shard_unassigned"
        raise ApiError(reason, f"shard {key!r} has no owner, as far as this node knows")
    with app.polls.slot():
        refusals = await app.leader.lookups.wait_for_owners(
            name, [key], create=create, timeout_s=OWNER_WAIT_S
        )
    namespace = ctx.ready_namespace()
    found = _owner_after_wait(app, namespace, key, refusals.get(key), create=create)
    return ctx.respond_read(found, namespace)


def _owner_after_wait(
    app: AppContext, namespace: NamespaceState, key: str, refusal: Refused | None, *, create: bool
) -> OwnerAnswer:
    """Return the shard's owner, or raise the reason why it has none."""
    if refusal is not None:
        is_full = refusal.reason is Reason.QUOTA_EXCEEDED
        if is_full and app.leader.lookups.expects_room(namespace.info.name):
            detail = f"{refusal.detail}; retry, because other shards end"
            raise ApiError("quota_exceeded", detail, retry_after_s=ROOM_RETRY_S)
        raise refused(refusal)
    shard = namespace.shards.get(key)
    if shard is None or shard.fate is Fate.RETIRED:
        reason = "shard_unassigned" if create else "shard_not_found"
        raise ApiError(reason, f"shard {key!r} is being retired")
    _check_not_parked(shard)
    return _owner_response(app, namespace, shard)


async def owners(ctx: RequestContext[OwnersRequest]) -> web.Response:
    """Look up several shards like `owner`, and list the error that it would return for each."""
    app, namespace = ctx.app, ctx.ready_namespace()
    keys: list[str] = []
    missing: list[MissingOwner] = []
    for key in dict.fromkeys(ctx.body.keys):
        if not (fault := key_error(key)):
            keys.append(key)
            continue
        error = invalid("keys", f"the key {key[:64]!r} {fault}")
        if not ctx.body.skip_invalid:
            raise error
        missing.append(_missing_owner(key, error))
    create = namespace.info.kind is NamespaceKind.OPEN and ctx.caller.may(Permission.CREATE)
    if create:
        app.access.check_shard_creation(ctx.request)
    with app.polls.slot():
        refusals = await app.leader.lookups.wait_for_owners(
            namespace.info.name, keys, create=create, timeout_s=OWNERS_WAIT_S
        )
    namespace = ctx.ready_namespace()
    found: list[OwnerAnswer] = []
    for key in keys:
        try:
            found.append(_owner_after_wait(app, namespace, key, refusals.get(key), create=create))
        except ApiError as error:
            missing.append(_missing_owner(key, error))
    return ctx.respond_read(OwnersResponse(owners=found, missing=missing), namespace)


def _missing_owner(key: str, error: ApiError) -> MissingOwner:
    return MissingOwner(
        key=key,
        status=error.kind.status,
        reason=error.reason,
        detail=error.detail,
        cause=error.cause or UNSET,
        retry_after_s=UNSET if error.retry_after_s is None else error.retry_after_s,
    )


def _check_not_parked(shard: Shard) -> None:
    if shard.fate is Fate.PARKED:
        note = shard.note or "no reason given"
        raise ApiError(
            "shard_parked", f"shard {shard.key!r} is parked: {note}", cause=shard.park_cause
        )


@SharedHandler
def routing(ctx: BaseContext) -> Result:
    """Return the routing table or, given a cursor, long-poll for the changes after it."""
    app, namespace, cursor = ctx.app, ctx.ready_namespace(), ctx.cursor
    after: int | None = None
    if cursor is not None:
        position = cursor.position(app.cluster_id, namespace.revision)
        if position is CursorPosition.AHEAD:
            return catch_up(cursor)
        if not ctx.wait_s and app.leader.restart_checks.is_ambiguous(
            cursor.revision, ctx.received_at - _table_age_s(ctx.headers)
        ):
            position = CursorPosition.NEW  # a router's first poll after an error does not wait
        if position is CursorPosition.BEHIND and ctx.wait_s:
            pauses = app.store.watches.router_pauses
            if cursor.revision < pauses.due_revision(namespace):
                pauses.count_response(namespace)
            else:
                position = CursorPosition.CURRENT  # no route has changed, or the change can wait
        if position is CursorPosition.CURRENT:
            return Wait((namespace.info.name, ROUTES), cursor.revision, ctx.wait_s, namespace)
        if position is CursorPosition.BEHIND:
            after = cursor.revision
    elif ctx.wait_s:
        raise invalid("wait", "requires the `after` parameter")
    variant = RoutingCacheKey(after, ctx.is_msgpack, accepts_gzip(ctx.headers))
    table = app.routing_cache.get_nowait(namespace, app.cluster_id, variant)
    if isinstance(table, EncodedTable) and app.polls.pacer.take(_sending_rows(table)):
        return EncodedReply(table.body, table.headers(is_msgpack=ctx.is_msgpack), namespace)
    return Defer(partial(_wait_for_table, namespace, variant))


def _table_age_s(headers: Mapping[str, str]) -> float:
    """Return how long ago the router sent its last successful poll, if it says so.

    That is in a header.
    """
    match = _TABLE_AGE.search(headers.get("Prefer", ""))
    age_s = None if match is None else parse_seconds(match[1].rstrip())
    return math.inf if age_s is None else age_s


def _sending_rows(table: EncodedTable) -> int:
    return len(table.body) // SENT_BYTES_PER_ROW


async def _wait_for_table(
    namespace: NamespaceState, variant: RoutingCacheKey, ctx: RequestContext[Any]
) -> web.Response | None:
    app, cluster_id, freshness = ctx.app, ctx.app.cluster_id, ctx.freshness(namespace)
    table = await app.routing_cache.get(namespace, cluster_id, variant)
    # All requests of a build get here at once, so even a small response is not free.
    await app.polls.pacer.wait("sending", FREE_ROWS + 1 + _sending_rows(table))
    if ctx.ready_namespace() is not namespace or app.cluster_id != cluster_id:
        return None
    freshness["X-Revision"] = str(table.revision)
    return ctx.respond_bytes(table.body, 200, table.headers(is_msgpack=ctx.is_msgpack) | freshness)


async def departed(ctx: RequestContext[None]) -> web.Response:
    """Return the addresses that an executor had in its recently closed incarnations."""
    namespace, executor = ctx.namespace, ctx.query.get("executor")
    if not executor:
        raise invalid("executor", "is missing")
    addresses = [address for name, address in namespace.departed if name == executor]
    return ctx.respond_read(DepartedAnswer(addresses=addresses), namespace)


async def call_keys(ctx: RequestContext[None]) -> web.Response:
    """Return the secrets from which a router derives its tickets."""
    namespace = ctx.namespace
    known = namespace.info.call_keys
    response = CallKeysAnswer(keys=[] if known is None else list(known.keys))
    return ctx.respond(response, headers=ctx.freshness(namespace) | {"Cache-Control": "no-store"})


def catch_up(cursor: Cursor) -> Defer:
    """Call the handler again once this node has reached a cursor that is ahead of it."""

    async def run(ctx: RequestContext[Any]) -> None:
        await wait_for_revision(ctx, ctx.namespace_name, cursor)

    return Defer(run)


async def wait_for_revision(ctx: RequestContext[Any], name: str, cursor: Cursor) -> NamespaceState:
    """Return the namespace once this node has reached the cursor, so reads never go back in time.

    Raises `recovering` on timeout, which makes a follower retry the request on the leader.
    """
    namespace = ctx.namespace_of(name)
    if cursor.position(ctx.app.cluster_id, namespace.revision) is not CursorPosition.AHEAD:
        return namespace
    await ctx.app.leader.restart_checks.check_cursor(namespace, cursor.revision)
    await ctx.app.polls.caught_up(name, cursor)
    namespace = ctx.namespace_of(name)
    if cursor.position(ctx.app.cluster_id, namespace.revision) is CursorPosition.AHEAD:
        raise ApiError(
            "recovering",
            f"this node is at revision {namespace.revision}, the caller at {cursor.revision}",
        )
    return ctx.ready_namespace()
