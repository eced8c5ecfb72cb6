"""Routes that read a consistent copy of the cluster or of one namespace, a page at a time."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Final

import msgspec
from aiohttp import web

from coordinator.api.admin.route_table import RouteTable
from coordinator.api.dispatch.context import AppContext, RequestContext, timestamp
from coordinator.api.dispatch.parameters import NS, page_parameter
from coordinator.api.dispatch.route import LIST_BYTES, LeaderForwarding, Parameter
from coordinator.api.http.paged_reads import TOKEN_PATTERN
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import boolean
from coordinator.api.schemas.jobs import JobProgress
from coordinator.api.schemas.transfer import (
    RECORDS_MAX,
    BackupPage,
    BackupPart,
    SavedAction,
    SavedNamespace,
    SavedPause,
    SavedRecords,
    SavedWake,
    ShardRecord,
)
from coordinator.core.model.events import TEXT_CHARS_MAX
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.model.wakes import Wake
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.table import ShardsView
from coordinator.core.tracking.loads.vanished import VanishedLoads

PAGE_BYTES: Final = LIST_BYTES // 8
"""A page ends at this size, so that it fits in a restore request and in a log entry."""

routes: Final = RouteTable()
_paged = partial(
    routes.read,
    response=BackupPage,
    leader=LeaderForwarding.REQUIRED,
    parameters=(
        page_parameter(TOKEN_PATTERN),
        Parameter("partial", "Also read a namespace that is only partly restored.", kind="boolean"),
    ),
    errors=("conflict", "rate_limited", "recovering"),
)


@_paged("/v1/backup", "backup.save")
async def save(ctx: RequestContext[None]) -> web.Response:
    """Read a page of a backup of all namespaces."""
    return await _respond(ctx, "")


@_paged(f"{NS}/export", "shards.export")
async def export(ctx: RequestContext[None]) -> web.Response:
    """Read a page of a consistent copy of one namespace."""
    return await _respond(ctx, ctx.namespace_name)


async def _respond(ctx: RequestContext[None], only: str) -> web.Response:
    app, path = ctx.app, ctx.request.path
    if token := ctx.query.get("page"):
        return ctx.respond(app.paged_reads.page(path, token))
    await app.leader.confirmed()
    state, at_ms = app.store.state, app.clock.wall_ms()
    names = [ctx.namespace.info.name] if only else sorted(state.namespaces)
    restoring = [name for name in names if state.namespaces[name].info.is_restoring]
    if restoring and not boolean(ctx.query, "partial"):
        raise ApiError("conflict", _describe_unfinished_restores(restoring))
    # There is no await from here on, so all namespaces are captured at the same log index.
    captured = [_capture(app, state.namespaces[name], at_ms) for name in names]
    page = partial(
        BackupPage,
        cluster_id=app.cluster_id,
        saved_at=timestamp(at_ms),
        next_epoch=state.next_epoch,
    )

    def pages(tokens: Iterator[str]) -> Iterator[tuple[BackupPage, bool]]:
        for parts in captured:
            for part in parts:
                yield page(part=part, next_page=next(tokens)), False
        yield page(part=None, next_page=None), True

    # Without authentication, callers share an address. Exports must still leave room for backups.
    return ctx.respond(app.paged_reads.start(path, (ctx.actor, bool(only)), at_ms, pages))


def _describe_unfinished_restores(names: Sequence[str]) -> str:
    first, *others = names
    detail = (
        f"namespace {first!r} is only partly restored; if its restore was interrupted, repeat it,"
        f" or run `shardctl -n {first} backup abandon` (DELETE /v1/namespaces/{first}/restore),"
        " which lets its shards start without the rest of the backup"
    )
    if others:
        detail += f"; `shardctl cluster check` names {len(others)} more in that state"
    return detail


def _capture(app: AppContext, namespace: NamespaceState, at_ms: int) -> Iterator[BackupPart]:
    """Capture a namespace now. Its parts are built on demand, with the loads of that time."""
    info = namespace.info
    view = app.leader.view(info.name)
    if view is None or view[1].checkpoint.reading is not None:
        raise ApiError("recovering", "the new leader is reading the saved loads; retry shortly")
    soft, shards = view[1], ShardsView(namespace.shards)
    namespace.add_observer(shards)
    drains = tuple(namespace.drains.values())
    cordons = tuple(cordon for cordon in namespace.cordons.values() if not cordon.is_automatic)
    temporary, jobs = namespace.temporary.copy(), namespace.jobs.copy()
    park_ends, wakes = namespace.park_ends.copy(), namespace.wakes.view()
    never_started, unconfirmed = set(namespace.never_started.epochs), _unconfirmed_ends(namespace)
    part = partial(BackupPart, namespace=info.name)
    action = partial(msgspec.convert, type=SavedAction, from_attributes=True)

    def parts() -> Iterator[BackupPart]:
        pause = msgspec.convert(info.pause, SavedPause | None, from_attributes=True)
        yield part(
            settings=SavedNamespace(
                kind=info.kind,
                shard_count=info.shard_count or None,
                policy=info.policy,
                pause=pause,
            )
        )
        for actions in _batches(map(action, drains)):
            yield part(records=SavedRecords(saved_at_ms=at_ms, drains=actions))
        for actions in _batches(map(action, cordons)):
            yield part(records=SavedRecords(saved_at_ms=at_ms, cordons=actions))
        kept = (
            _record(
                shard,
                soft.vanished,
                park_ends.get(shard.key),
                is_temporary=shard.key in temporary,
                has_started=shard.key not in never_started,
            )
            for shard in shards
            if shard.fate is not Fate.RETIRED or shard.key in unconfirmed
        )
        for records in _batches(kept):
            if app.leader.view(info.name) != view:  # The captured tables or loads are being freed.
                break
            yield part(records=SavedRecords(saved_at_ms=at_ms, shards=records))
        for batch in batched(wakes, RECORDS_MAX):
            for saved in _batches(_saved_wakes(batch)):
                yield part(records=SavedRecords(saved_at_ms=at_ms, wakes=saved))
            for progress in _batches(JobProgress.of(k, one) for k, w in batch for one in w.jobs):
                yield part(records=SavedRecords(saved_at_ms=at_ms, jobs=progress))
        for progress in _batches(JobProgress.of(key, one) for key in jobs for one in jobs[key]):
            yield part(records=SavedRecords(saved_at_ms=at_ms, jobs=progress))
        if app.leader.view(info.name) != view:
            detail = f"the leader changed or namespace {info.name!r} was deleted; start again"
            raise ApiError("conflict", detail)

    return parts()


def _unconfirmed_ends(namespace: NamespaceState) -> set[str]:
    """Return the keys of the ending shards that may have to run again."""
    wakes = namespace.wakes.by_key
    return {key for key in namespace.in_flight if key in wakes and not wakes[key].is_final}


def _saved_wakes(wakes: Iterable[tuple[str, Wake]]) -> Iterator[SavedWake]:
    for key, wake in wakes:
        if wake.at_ms is not None:
            yield SavedWake(key=key, at_ms=wake.at_ms, used_ms=wake.used_ms)


def _record(
    shard: Shard,
    loads: VanishedLoads,
    park_end_ms: int | None,
    *,
    is_temporary: bool,
    has_started: bool,
) -> ShardRecord:
    is_parked = shard.fate is Fate.PARKED
    # Without an owner, a restored key would count as new, and failing starts would retire it.
    last_owner = shard.imported_owner or (shard.previous if is_temporary and has_started else None)
    _, load, weight = next(iter(loads.entries([shard.key])), ("", None, 0.0))
    return ShardRecord(
        key=shard.key,
        executor=None if is_parked else shard.executor or shard.reserved or last_owner,
        # Spreadsheets keep 15 digits, and smoothing adds rounding errors beyond that.
        load=None if load is None else float(f"{load:.15g}"),
        load_weight=round(weight, 6),
        pin=shard.pin,
        pin_reason=shard.pin_note,
        pin_until_ms=shard.pin_until_ms,
        parked=shard.note[:TEXT_CHARS_MAX] if is_parked else None,
        parked_until_ms=park_end_ms,
        temporary=is_temporary or None,
    )


def _batches[T](records: Iterable[T]) -> Iterator[tuple[T, ...]]:
    batch: list[T] = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(msgspec.json.encode(record))
        if len(batch) == RECORDS_MAX or size >= PAGE_BYTES:
            yield tuple(batch)
            batch, size = [], 0
    if batch:
        yield tuple(batch)
