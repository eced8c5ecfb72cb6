"""Routes that restore a backup and import shards, a batch at a time. All can be repeated."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import batched, groupby
from typing import Any, Final

import msgspec
from aiohttp import web

from coordinator.api.admin.import_rows import complete_row, has_expired, keep_park_reason
from coordinator.api.admin.leader_state import leader_view
from coordinator.api.admin.namespaces import check_policy, check_size
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.shard_actions import being_deleted
from coordinator.api.admin.submit import origin_fields, submit_command
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import NS
from coordinator.api.dispatch.route import LIST_BYTES, LeaderForwarding, Parameter
from coordinator.api.http.problems import ApiError, refused
from coordinator.api.http.query import boolean, shard_key
from coordinator.api.schemas.transfer import (
    RECORDS_MAX,
    ImportRequest,
    ImportResponse,
    PinnedTotal,
    RestoreRequest,
    SavedRecords,
    ShardRecord,
)
from coordinator.config.policy import merged
from coordinator.core.commands import (
    Applied,
    BeginRestore,
    EndRestore,
    Entry,
    ImportedShard,
    ImportShards,
    Outcome,
    Refused,
    RestoreRecords,
)
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind, Pause
from coordinator.core.model.wakes import Wake
from coordinator.core.queries.service import is_in_service
from coordinator.core.rules.memory_and_pins import imported_pin_conflict, pin_conflicts
from coordinator.core.rules.transfer import takes_preference
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.loads.seeding import seed_loads

REMOVAL_POLL_S: Final = 0.05
REMOVAL_POLLS: Final = 40
"""A large fleet takes longer to remove. The caller then repeats its request."""

routes: Final = RouteTable()
_BATCH_ERRORS: Final = ("shard_not_found", "quota_exceeded")
_restore = partial(
    routes.action, f"{NS}/restore", response=None, statuses=(204,), body_bytes_max=LIST_BYTES
)


@_restore(
    "backup.begin_restore",
    method="PUT",
    errors=("namespace_exists", "quota_exceeded", "recovering"),
    parameters=(
        Parameter("unpin", "Remove the pins that the policy forbids.", kind="boolean"),
        Parameter(
            "keep_executors",
            "Keep unresponsive executors. Unsafe if another cluster has served them since.",
            kind="boolean",
        ),
    ),
)
async def begin_restore(ctx: RequestContext[RestoreRequest]) -> web.Response:
    """Start to restore a namespace: create it if needed, and replace its policy.

    A namespace without a responsive executor becomes a standby: it forgets its executors, and
    starts no shard until the restore is ended and one lease has passed since the first join. A dry
    run gives the number of shards that would lose their owner, or null if it would be no standby.
    """
    body = ctx.body
    check_size(body.kind, body.shard_count)
    policy = merged(Policy(), body.policy)
    check_policy(policy)
    command = BeginRestore(
        namespace=ctx.namespace_name,
        kind=body.kind,
        shard_count=body.shard_count or 0,
        policy=policy,
        pause=msgspec.convert(body.pause, Pause | None, from_attributes=True),
        by=ctx.actor,
        at_ms=ctx.app.clock.wall_ms(),
        makes_standby=_makes_standby(ctx),
    )
    store, name = ctx.app.store, command.namespace
    conflicts: dict[str, str] = {}
    if name in store.state.namespaces and isinstance(store.check(command), Applied):
        conflicts = dict(pin_conflicts(ctx.namespace, policy))
    if conflicts and not boolean(ctx.query, "unpin"):
        detail = f"cannot restore the policy of {name}: {next(iter(conflicts.values()))}"
        raise ApiError("conflict", detail)

    async def execute(entry: Entry) -> Outcome:
        await _unpin(ctx, [*conflicts])
        outcome = await store.execute(entry)
        # The command itself skips a policy that conflicts with a pin.
        if isinstance(outcome, Applied) and ctx.namespace.info.policy != policy:
            detail = f"the pins or the policy of {name} changed meanwhile; repeat the restore"
            raise ApiError("conflict", detail)
        if isinstance(outcome, Applied):
            await _wait_for_removals(ctx)
        return outcome

    return await submit_command(
        ctx,
        command,
        _no_content,
        would=f"start to restore namespace {name}",
        shards=_owned_count(store.state.namespaces.get(name)) if command.makes_standby else None,
        execute=execute,
    )


def _makes_standby(ctx: RequestContext[Any]) -> bool:
    """Without `keep_executors`, the backup is taken to be from another cluster."""
    if boolean(ctx.query, "keep_executors"):
        return False
    view = ctx.app.leader.view(ctx.namespace_name)
    in_service = view is not None and is_in_service(*view, ctx.app.clock.monotonic())
    if isinstance(in_service, Refused):
        raise refused(in_service)
    return not in_service


def _owned_count(namespace: NamespaceState | None) -> int:
    return sum(len(namespace.owned(name)) for name in namespace.executors) if namespace else 0


async def _wait_for_removals(ctx: RequestContext[Any]) -> None:
    """Wait until a standby has freed its shards, because only then do they take a saved owner."""
    for _ in range(REMOVAL_POLLS):
        namespace = ctx.namespace
        if not (namespace.info.standby_epoch and (namespace.ending or namespace.unsettled())):
            return
        await asyncio.sleep(REMOVAL_POLL_S)
    detail = f"the former executors of {ctx.namespace_name} are being removed; repeat the restore"
    raise ApiError("recovering", detail)


async def _unpin(ctx: RequestContext[Any], keys: Sequence[str]) -> None:
    for batch in batched(keys, RECORDS_MAX):
        rows = tuple(ImportedShard(key=key, pin="") for key in batch)
        command = RestoreRecords(**origin_fields(ctx), shards=rows, drains=(), cordons=())
        await ctx.app.store.execute(command)


@_restore("backup.restore_records", errors=_BATCH_ERRORS)
async def restore_records(ctx: RequestContext[SavedRecords]) -> web.Response:
    """Add the `records` of a backup page to a namespace."""
    body = ctx.body
    drains = msgspec.convert(body.drains, tuple[Drain, ...], from_attributes=True)
    rows = _imported(body.shards, is_restore=True)
    command = RestoreRecords(
        **origin_fields(ctx),
        shards=tuple(keep_park_reason(ctx.namespace, row) for row in rows),
        drains=tuple(replace(drain, is_restored=True) for drain in drains),
        cordons=msgspec.convert(body.cordons, tuple[Cordon, ...], from_attributes=True),
        jobs=tuple(progress.keyed_record() for progress in body.jobs),
        saved_at_ms=body.saved_at_ms,
        wakes=tuple((saved.key, Wake(saved.at_ms, saved.used_ms)) for saved in body.wakes),
    )
    age_s = max(0.0, (command.at_ms - body.saved_at_ms) / 1000)
    return await submit_command(
        ctx,
        command,
        _no_content,
        would="restore these records",
        shards=len(body.shards),
        execute=partial(_commit_with_loads, ctx, body.shards, age_s),
    )


@_restore("backup.end_restore", method="DELETE")
async def end_restore(ctx: RequestContext[None]) -> web.Response:
    """End the restore of a namespace, so that its shards can start."""
    would = f"end the restore of namespace {ctx.namespace_name}"
    warnings = () if ctx.namespace.info.is_restoring else ("no restore was holding the namespace",)
    command = EndRestore(**origin_fields(ctx))
    return await submit_command(ctx, command, _no_content, would=would, warnings=warnings)


@routes.action(
    f"{NS}/import",
    "shards.import_batch",
    ImportResponse,
    errors=_BATCH_ERRORS,
    body_bytes_max=LIST_BYTES,
)
async def import_shards(ctx: RequestContext[ImportRequest]) -> web.Response:
    """Import shards with their preferred owners, loads, pins and parks."""
    command, effect = _import_command(ctx), _import_effect(ctx)
    return await submit_command(
        ctx,
        command,
        lambda applied: ctx.respond(msgspec.structs.replace(effect, created=applied.count)),
        would="import these shards",
        shards=len(command.shards),
        execute=partial(_commit_with_loads, ctx, ctx.body.shards, 0.0),
    )


@routes.read(
    f"{NS}/import/preview",
    "shards.preview_import",
    ImportResponse,
    method="POST",
    leader=LeaderForwarding.REQUIRED,
    errors=(*_BATCH_ERRORS, "conflict", "too_large"),
    body_bytes_max=LIST_BYTES,
)
async def preview_import(ctx: RequestContext[ImportRequest]) -> web.Response:
    """Check a batch of shards and show what importing it would do."""
    command = _import_command(ctx)
    outcome = ctx.app.store.check(command)
    if isinstance(outcome, Refused):
        raise refused(outcome)
    pinned = _add_pins(ctx.namespace, command.shards, ctx.body.pinned)
    return ctx.respond(msgspec.structs.replace(_import_effect(ctx), pinned=pinned))


def _add_pins(
    namespace: NamespaceState, rows: Sequence[ImportedShard], earlier: Mapping[str, PinnedTotal]
) -> dict[str, PinnedTotal]:
    """Return the totals with these rows. Raises `conflict` if they exceed a ceiling."""
    room, ceiling = current_room(namespace), namespace.info.policy.max_shards_per_executor
    if room is None:
        return {}
    totals = {}
    for name, pins in groupby(sorted((row for row in rows if row.pin), key=_pin), key=_pin):
        own, before = [*pins], earlier.get(name, PinnedTotal(shards=0, memory=0))
        if name not in namespace.executors:
            totals[name] = PinnedTotal(shards=before.shards + len(own), memory=0)
            if ceiling is not None and totals[name].shards > ceiling:
                raise ApiError("conflict", f"more than {ceiling} shards are pinned to {name!r}")
            continue
        current = room.usage(name)
        room.changed[name] = current.plus(before.shards, before.memory)
        # After an interrupted import, shards that it pinned may not have arrived yet.
        for shard in filter(None, (namespace.shards.get(row.key) for row in own)):
            if shard.pin == name and name not in (shard.executor, shard.target):
                room.add(shard.key, name)
        if conflict := imported_pin_conflict(namespace, own, room):
            raise ApiError("conflict", conflict)
        after = room.usage(name)
        totals[name] = PinnedTotal(
            shards=after.shards - current.shards, memory=after.memory - current.memory
        )
    return totals


def _pin(row: ImportedShard) -> str:
    return row.pin or ""


def _import_command(ctx: RequestContext[ImportRequest]) -> ImportShards:
    if deleted := being_deleted(ctx.namespace, (row.key for row in ctx.body.shards)):
        raise ApiError("conflict", deleted[0])
    wakes = tuple(
        (row.key, Wake(row.asleep_until_ms))
        for row in ctx.body.shards
        if row.asleep_until_ms is not None
    )
    if wakes and ctx.namespace.info.kind is NamespaceKind.FIXED:
        raise ApiError("conflict", f"key {wakes[0][0]!r} cannot sleep in a fixed namespace")
    only_wakes = {row.key for row in ctx.body.shards if _is_only_wake(row)}
    fields = origin_fields(ctx)
    until_ms = fields["at_ms"] + round(ctx.body.join_timeout_s * 1000)
    rows = [row for row in _imported(ctx.body.shards) if row.key not in only_wakes]
    shards = tuple(complete_row(ctx.namespace, row, fields["at_ms"]) for row in rows)
    return ImportShards(**fields, shards=shards, wait_until_ms=until_ms, wakes=wakes)


def _is_only_wake(row: ShardRecord) -> bool:
    return row.asleep_until_ms is not None and not (row.executor or row.pin) and row.parked is None


def _keeps_earlier_wake(namespace: NamespaceState, row: ShardRecord) -> bool:
    own = namespace.wakes.by_key.get(row.key)
    if own is None or own.at_ms is None or namespace.info.standby_epoch:
        return False
    return own.at_ms < (row.asleep_until_ms or 0)


def _import_effect(ctx: RequestContext[ImportRequest]) -> ImportResponse:
    namespace, rows = ctx.namespace, {row.key: row for row in ctx.body.shards}
    created = preferred = owned_elsewhere = expired_parks = 0
    at_ms = ctx.app.clock.wall_ms()
    for key, row in rows.items():
        shard = namespace.shards.get(key)
        created += shard is None and not _is_only_wake(row)
        is_parked = row.parked is not None and not has_expired(row.parked_until_ms, at_ms)
        expired_parks += row.parked is not None and not is_parked
        if row.executor is None or is_parked:
            continue
        if shard is None or takes_preference(shard):
            preferred += 1
        elif not row.pin and (shard.executor or shard.reserved) not in (None, row.executor):
            owned_elsewhere += 1
    named = {name for row in rows.values() for name in (row.executor, row.pin) if name}
    return ImportResponse(
        created=created,
        preferred=preferred,
        owned_elsewhere=owned_elsewhere,
        absent_executors=sorted(named.difference(namespace.executors)),
        room=max(0, namespace.info.policy.max_shards - len(namespace.shards)),
        expired_pins=sum(
            bool(row.pin) and has_expired(row.pin_until_ms, at_ms) for row in rows.values()
        ),
        expired_parks=expired_parks,
        earlier_wakes=sum(_keeps_earlier_wake(namespace, row) for row in rows.values()),
    )


def _imported(
    rows: Sequence[ShardRecord], *, is_restore: bool = False
) -> tuple[ImportedShard, ...]:
    return tuple(
        ImportedShard(
            key=shard_key(row.key, f"shards[{index}].key"),
            executor=row.executor,
            pin=row.pin,
            pin_note=row.pin_reason,
            pin_until_ms=row.pin_until_ms,
            park_note=row.parked,
            park_until_ms=row.parked_until_ms,
            # A backup omits the field for a declared shard, which a claim may have made temporary.
            is_temporary=bool(row.temporary) if is_restore else row.temporary,
        )
        for index, row in enumerate(rows)
    )


async def _commit_with_loads(
    ctx: RequestContext[Any], rows: Sequence[ShardRecord], age_s: float, entry: Entry
) -> Outcome:
    """Commit a batch, and give its loads to the leader, which saves them in a checkpoint."""
    store = ctx.app.store
    loads = [(row.key, row.load, row.load_weight) for row in rows if row.load is not None]

    def seed() -> None:
        (namespace, soft), now = leader_view(ctx), ctx.app.clock.monotonic()
        seed_loads(namespace, soft.loads, loads, now, age_s)
        soft.checkpoint.request(now)

    # The leader may place the shards before this handler resumes, and needs their loads for that.
    if loads and ctx.namespace.info.window is None and isinstance(store.check(entry), Applied):
        seed()
    outcome = await store.execute(entry)
    if loads and isinstance(outcome, Applied):
        seed()  # Until the commit, the leader was free to drop the loads of unknown shards.
    return outcome


def _no_content(_: Applied) -> web.Response:
    return web.Response(status=204)
