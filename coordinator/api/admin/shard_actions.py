"""Routes that declare, move, pin, park and retire shards."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.declarations import batches_of, checked_keys, commit_batches
from coordinator.api.admin.leader_state import leader_view, soft_state_if_leader
from coordinator.api.admin.previews import preview_move, preview_park
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.shards import NO_SHARD, find_shard, require_awake, respond_shard
from coordinator.api.admin.submit import (
    PredictedEffect,
    action_fields,
    expiry_ms,
    for_duration,
    origin_fields,
    submit_command,
)
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import NS, SHARD
from coordinator.api.dispatch.route import LIST_BYTES
from coordinator.api.http.problems import ApiError
from coordinator.api.schemas.actions import ReasonRequest
from coordinator.api.schemas.shards import (
    DeclareRequest,
    MoveRequest,
    ParkRequest,
    PinRequest,
    ShardView,
)
from coordinator.core.commands import (
    Applied,
    Entry,
    MoveShard,
    Outcome,
    ParkShard,
    PinShard,
    RetireShard,
    UnparkShard,
    UnpinShard,
)
from coordinator.core.failures.decisions.ordered_retries import (
    awaits_retry,
    is_being_retried,
    retry_now,
)
from coordinator.core.model.shard import Fate, ShardState
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.commands import fill_commands
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator.views import DeclareAnswer

routes: Final = RouteTable()
_shard_action = partial(routes.action, response=ShardView, statuses=(200, 202), errors=NO_SHARD)
_NOT_FOUND: Final = ("shard_not_found", "executor_not_found")
_CREATE_ADVICE: Final = (
    "; if the key is right, and has ended or never run, park it with `--create` (create)"
)


@routes.action(
    f"{NS}/shards",
    "shard_orders.declare",
    DeclareAnswer,
    statuses=(200, 201),
    errors=(*NO_SHARD, "quota_exceeded"),
    body_bytes_max=LIST_BYTES,
)
async def declare(ctx: RequestContext[DeclareRequest]) -> web.Response:
    """Create shards in an open namespace.

    The leader first checks all keys and `max_shards`, and then commits 5,000 keys at a time. If an
    election or another client's new shards end it halfway, some keys exist. It is safe to repeat.
    """
    keys = await checked_keys(ctx.body.keys)
    namespace = ctx.namespace

    def respond(applied: Applied) -> web.Response:
        existing, cursor = len(keys) - applied.count, ctx.app.cursor_of(ctx.namespace)
        response = DeclareAnswer(created=applied.count, existing=existing, cursor=cursor)
        return ctx.respond(response, 201 if applied.created else 200)

    async def preview() -> PredictedEffect:
        return {"shards": new, "creates": new > 0}

    new = sum(key not in namespace.shards for key in keys)
    first, *later = batches_of(namespace, keys, new)
    would = f"declare the new keys among {len(keys)}"
    warnings = being_deleted(namespace, keys)
    return await submit_command(
        ctx,
        first,
        respond,
        would=would,
        preview=preview,
        warnings=warnings,
        execute=partial(commit_batches, ctx.app.store, later=later),
    )


@_shard_action(f"{SHARD}/move", "shard_orders.move", errors=(*_NOT_FOUND, "shard_parked"))
async def move(ctx: RequestContext[MoveRequest]) -> web.Response:
    """Move a shard to an executor."""
    require_awake(ctx)
    return await submit_command(
        ctx,
        MoveShard(**action_fields(ctx), key=ctx.key, target=ctx.body.to),
        lambda _: _respond(ctx),
        would=f"move shard {ctx.key} to executor {ctx.body.to}",
        preview=lambda: preview_move(ctx, ctx.body.to),
    )


@_shard_action(f"{SHARD}/pin", "shard_orders.pin", errors=_NOT_FOUND)
async def pin(ctx: RequestContext[PinRequest]) -> web.Response:
    """Move a shard to an executor and keep it there."""
    require_awake(ctx)
    fields, body = origin_fields(ctx), ctx.body
    until = expiry_ms(fields, body.expires_in_s)
    return await submit_command(
        ctx,
        PinShard(**fields, key=ctx.key, executor=body.executor, note=body.reason, until_ms=until),
        lambda _: _respond(ctx),
        would=f"pin shard {ctx.key} to executor {body.executor}",
        preview=lambda: preview_move(ctx, body.executor),
        warnings=[*_pin_warnings(ctx.namespace, ctx.key, body.executor)],
    )


@_shard_action(f"{SHARD}/unpin", "shard_orders.unpin")
async def unpin(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """Remove a shard's pin."""
    require_awake(ctx)
    command = UnpinShard(**action_fields(ctx), key=ctx.key)
    would = f"unpin shard {ctx.key}"
    warnings = () if ctx.key in ctx.namespace.pinned else (f"shard {ctx.key} was not pinned",)
    return await submit_command(
        ctx, command, lambda _: _respond(ctx), would=would, shards=1, warnings=warnings
    )


@_shard_action(f"{SHARD}/drain", "shard_orders.drain", errors=(*NO_SHARD, "quota_exceeded"))
async def park(ctx: RequestContext[ParkRequest]) -> web.Response:
    """Park a shard: stop it and leave it unassigned."""
    store, shard = ctx.app.store, ctx.namespace.shards.get(ctx.key)
    # For an unassigned shard with strikes, an automatic park may already be in the log.
    may_be_auto_parked = shard is not None and (
        shard.is_auto_parked or (shard.state is ShardState.VACANT and bool(shard.strikes))
    )
    fields, body = origin_fields(ctx), ctx.body
    command = ParkShard(
        **fields,
        key=ctx.key,
        note=body.reason,
        replaces_auto_park=may_be_auto_parked,
        until_ms=expiry_ms(fields, body.expires_in_s),
        creates=body.create,
    )

    async def execute(entry: Entry) -> Outcome:
        # Postpone the automatic retry, which would undo this park if proposed after it.
        _, soft = leader_view(ctx)
        soft.parks.postpone(command.key, ctx.app.clock.monotonic())
        return await store.execute(entry)

    try:
        return await submit_command(
            ctx,
            command,
            lambda _: _respond(ctx),
            would=f"park shard {ctx.key}{for_duration(body.expires_in_s)}",
            preview=lambda: preview_park(ctx),
            execute=execute,
            warnings=[*_park_warnings(ctx.namespace, command)],
        )
    except ApiError as error:
        is_open = (
            error.reason == "shard_not_found" and ctx.namespace.info.kind is NamespaceKind.OPEN
        )
        if is_open and not body.create:
            error.detail += _CREATE_ADVICE
        raise


def _park_warnings(namespace: NamespaceState, command: ParkShard) -> Iterator[str]:
    shard, end_ms = namespace.shards.get(command.key), namespace.park_ends.get(command.key)
    is_parked = shard is not None and shard.is_parked_by_operator
    if is_parked and end_ms != command.until_ms:
        end = "never" if end_ms is None else timestamp(end_ms)
        yield f"shard {command.key} is already parked; this replaces its expiry ({end})"


@_shard_action(f"{SHARD}/undrain", "shard_orders.undrain")
async def unpark(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """Return a parked shard to service, or retry a failing one at once."""
    require_awake(ctx)
    command = UnparkShard(**action_fields(ctx), key=ctx.key)

    def respond(_: Applied) -> web.Response:
        if (soft := soft_state_if_leader(ctx)) is not None:
            retry_now(soft, find_shard(ctx), ctx.app.clock.monotonic())
            ctx.app.leader.wake(ctx.namespace_name)
        return _respond(ctx)

    would, warnings = f"unpark shard {ctx.key}", [_unpark_warning(ctx)]
    return await submit_command(ctx, command, respond, would=would, shards=1, warnings=warnings)


def _unpark_warning(ctx: RequestContext[Any]) -> str | None:
    namespace, soft = leader_view(ctx)
    shard = namespace.shards.get(ctx.key)
    if shard is None or shard.fate is Fate.PARKED or awaits_retry(namespace, soft, shard):
        return None
    if is_being_retried(soft, shard):
        return f"the next attempt of shard {ctx.key} is under way already"
    warning = f"shard {ctx.key} was not parked"
    if jobs := [one.job for one in soft.jobs.records(namespace, ctx.key) if one.is_failing]:
        command = f"`shardctl -n {ctx.namespace_name} job run JOB KEY`"
        command = fill_commands(command, {"JOB": jobs[0], "KEY": ctx.key})
        warning += f"; to retry its failing job, use {command}"
    return warning


@_shard_action(SHARD, "shard_orders.retire", method="DELETE", statuses=(202, 204))
async def retire(ctx: RequestContext[None]) -> web.Response:
    """Delete a shard of an open namespace.

    The response is 202 while the owner is still stopping the shard.
    """

    def respond(_: Applied) -> web.Response:
        shard = ctx.namespace.shards.get(ctx.key)
        return web.Response(status=204) if shard is None else respond_shard(ctx, shard, 202)

    command = RetireShard(**origin_fields(ctx), key=ctx.key)
    would = f"delete shard {ctx.key} once its owner has stopped it"
    return await submit_command(ctx, command, respond, would=would, shards=1)


def being_deleted(namespace: NamespaceState, keys: Iterable[str]) -> list[str]:
    """Name the first of the shards that will be gone once its owner has stopped it."""
    stopping = (namespace.shards[key] for key in keys if key in namespace.in_flight)
    return [
        f"shard {shard.key} is being deleted; repeat this once its owner has stopped it"
        for shard in stopping
        if shard.fate is Fate.RETIRED and not shard.is_ending
    ][:1]


def _pin_warnings(namespace: NamespaceState, key: str, executor: str) -> Iterator[str]:
    yield from being_deleted(namespace, [key])
    shard, record = namespace.shards.get(key), namespace.executors.get(executor)
    if shard and shard.fate is Fate.PARKED:
        yield f"shard {key} stays parked"
    elif shard and record and shard.executor != executor and not namespace.is_eligible(record):
        yield f"executor {executor} accepts no shards now, so the shard does not move there yet"


def _respond(ctx: RequestContext[Any]) -> web.Response:
    """Respond with the shard: 200 if it has reached the requested state, otherwise 202."""
    shard = find_shard(ctx)
    if shard.fate is Fate.PARKED:
        is_done = shard.state is ShardState.PARKED
    else:
        is_done = shard.state is ShardState.OWNED and shard.pin in (None, shard.executor)
    return respond_shard(ctx, shard, 200 if is_done else 202)
