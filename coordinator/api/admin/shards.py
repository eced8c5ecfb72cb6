"""Routes that list and show shards. Unlike an owner lookup, they never create a shard."""

import asyncio
import base64
from array import array
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from heapq import merge, nsmallest
from itertools import islice
from operator import methodcaller
from typing import Any, Final

import msgspec
from aiohttp import web

from coordinator.api.admin.awaited_work import work_of_shard
from coordinator.api.admin.events import event_view
from coordinator.api.admin.job_views import jobs_of_shard
from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import (
    BY_EXECUTOR,
    NS,
    SHARD,
    page_parameter,
    time_parameter,
)
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http.listings import Listing, SortedKeys
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import optional_instant_ms
from coordinator.api.schemas.shards import (
    PastOwner,
    RejectedExecutor,
    ShardErrorView,
    ShardsResponse,
    ShardView,
    StrikeView,
)
from coordinator.core.model.ownership_history import OwnerAtTime
from coordinator.core.model.shard import Fate, Shard, ShardState
from coordinator.core.queries.explain import explain
from coordinator.core.queries.failures import error_pattern, last_error, shown_note
from coordinator.core.queries.shard_health import Health, health_of
from coordinator.core.queries.status import shard_stats
from coordinator.core.state.table import PARTS
from coordinator.core.tracking.soft_state import SoftState

routes: Final = RouteTable()
NO_SHARD: Final = ("shard_not_found",)
PAGE_DEFAULT: Final = 100
# Shards per page. Building a full page blocks the event loop for about 30 ms.
PAGE_MAX: Final = 1000
# Shards searched per loop iteration. A million at once take 0.6 s, which causes an election.
SCAN_SHARDS: Final = 5_000
PAGE_PATTERN: Final = r"[A-Za-z0-9_-]{0,344}"  # Fits the longest key in base64.
CLOCK_SKEW_MS: Final = 5_000  # How far `at` may be ahead of this node's clock.


@routes.read(
    f"{NS}/shards",
    "shards.list_all",
    ShardsResponse,
    leader=LeaderForwarding.PREFERRED,
    parameters=(
        BY_EXECUTOR,
        Parameter("state", "Filter by state.", choices=tuple(map(str, ShardState))),
        Parameter("health", "Filter by health.", choices=tuple(map(str, Health))),
        Parameter("sort", "Sort by key (default) or by descending load.", choices=("key", "load")),
        Parameter("limit", f"Page size. Default: {PAGE_DEFAULT}.", "integer", upper=PAGE_MAX),
        page_parameter(PAGE_PATTERN),
    ),
)
async def list_shards(ctx: RequestContext[None]) -> web.Response:
    """List shards."""
    limit = int(ctx.query.get("limit", PAGE_DEFAULT))
    by_load = ctx.query.get("sort") == "load"
    position = _decode_page_token(ctx.query.get("page", ""), by_load=by_load)
    listing = await _listing(ctx, by_load=by_load, first_page=None if position else limit)
    if by_load or not position:
        index = int(position or "0")
    else:
        index = await listing.index_after(position, _key_rank(ctx))
    page: list[Shard] = []
    # Shards may have changed since the scan. Clients take an empty page for the end of the list.
    while not page and (keys := await listing.between(index, index + limit)):
        await asyncio.sleep(0)  # the last slice of the scan was as long as the page will be
        page = _matching(ctx, map(ctx.namespace.shards.get, keys))
        index += len(keys)
        position = str(index) if by_load else keys[-1]
    soft = soft_state_if_leader(ctx)
    response = ShardsResponse(
        shards=[_shard_view(ctx, soft, shard) for shard in page],
        total=listing.total,
        next_page=_encode_page_token(position) if index < listing.total else None,
    )
    return ctx.respond_read(response, ctx.namespace)


async def _listing(ctx: RequestContext[None], *, by_load: bool, first_page: int | None) -> Listing:
    """Return the matching keys, or only those of a first page of this size.

    Many readers want no second page, so the first one sorts little and keeps nothing. A list must
    have every shard that existed at its first page. No listing from before that page is therefore
    used, nor one from an earlier term, since when another leader may have served it.
    """
    info, soft = ctx.namespace.info, soft_state_if_leader(ctx)
    term_start = None if soft is None else soft.began_at
    filters = tuple(map(ctx.query.get, ("executor", "state", "health")))
    query = (info.name, info.created_revision, term_start, by_load, filters)
    if first_page is None:
        listing = ctx.app.listings.keep(query)
    else:
        ctx.app.listings.discard(query)
        listing = Listing()
    await listing.load(partial(_sort_by_load if by_load else _sort_by_key, ctx, first_page))
    return listing


async def _sort_by_key(ctx: RequestContext[None], limit: int | None) -> SortedKeys:
    runs, total, rank = [], 0, _key_rank(ctx)
    async for shards in _scan(ctx):
        runs.append(nsmallest(limit or len(shards), [shard.key for shard in shards], key=rank))
        total += len(shards)
    return SortedKeys(islice(merge(*runs, key=rank), limit), total)


def _key_rank(ctx: RequestContext[None]) -> Callable[[str], str]:
    """Padding sorts the keys of a fixed namespace by number."""
    return methodcaller("zfill", len(str(ctx.namespace.info.shard_count)))


async def _sort_by_load(ctx: RequestContext[None], limit: int | None) -> SortedKeys:
    runs, total = [], 0
    async for shards in _scan(ctx):
        pairs = map(partial(_load_order, soft_state_if_leader(ctx)), shards)
        run = nsmallest(limit or len(shards), [*pairs])
        # Keeping the pairs would take five times the memory.
        runs.append(
            zip(array("d", (rank for rank, _ in run)), [key for _, key in run], strict=True)
        )
        total += len(shards)
    return SortedKeys((key for _, key in islice(merge(*runs), limit)), total)


async def _scan(ctx: RequestContext[None]) -> AsyncIterator[list[Shard]]:
    """Yield the shards that match the filters, one slice per loop iteration."""
    executor = ctx.query.get("executor")
    if executor is not None:
        keys = list(ctx.namespace.owned(executor))
        for start in range(0, len(keys), SCAN_SHARDS):
            if start:
                await asyncio.sleep(0)
            yield _matching(ctx, map(ctx.namespace.shards.get, keys[start : start + SCAN_SHARDS]))
        return
    shards: list[Shard] = []
    for part in range(PARTS):
        if len(shards) > SCAN_SHARDS:
            yield _matching(ctx, shards)
            shards = []
            await asyncio.sleep(0)
        shards += ctx.namespace.shards.parts[part].values()  # a snapshot may replace the namespace
    yield _matching(ctx, shards)


def _matching(ctx: RequestContext[None], shards: Iterable[Shard | None]) -> list[Shard]:
    executor, state = ctx.query.get("executor"), ctx.query.get("state")
    matching = [
        shard
        for shard in shards
        if shard is not None
        and (state is None or shard.state == state)
        and (executor is None or shard.executor == executor)
    ]
    health = ctx.query.get("health")
    if health is None:
        return matching
    soft, now = soft_state_if_leader(ctx), ctx.app.clock.monotonic()
    if soft is None:  # an empty list would say that nothing fails
        raise ApiError("no_leader", "only the leader knows the health of shards; retry")
    return [shard for shard in matching if health_of(ctx.namespace, soft, shard, now) == health]


@routes.read(
    SHARD,
    "shards.show",
    ShardView,
    leader=LeaderForwarding.PREFERRED,
    errors=NO_SHARD,
    parameters=(time_parameter("at", "Also show the owner at this time."),),
)
async def show_shard(ctx: RequestContext[None]) -> web.Response:
    """Show a shard and explain its placement."""
    namespace, shard, soft = ctx.namespace, find_shard(ctx), soft_state_if_leader(ctx)
    now, now_ms = ctx.app.clock.monotonic(), ctx.app.clock.wall_ms()
    view = _shard_view(ctx, soft, shard)
    if (at_ms := optional_instant_ms(ctx.query, "at")) is not None:
        if at_ms > now_ms + CLOCK_SKEW_MS:
            raise invalid("at", "must not be in the future")
        owner = namespace.tenures.owner_at(shard, namespace.info, at_ms)
        view = msgspec.structs.replace(view, then=_past_owner_view(owner, at_ms))
    if jobs := jobs_of_shard(namespace, soft, ctx.key, now_ms):
        view = msgspec.structs.replace(view, jobs=jobs)
    if soft is not None:
        explanation = explain(namespace, soft, shard, now, now_ms)
        view = msgspec.structs.replace(
            view,
            why_here=explanation.here,
            why_no_move=explanation.stays,
            why_not_there=[
                RejectedExecutor(executor=other.executor, rule=other.rule.value, why=other.words)
                for other in explanation.elsewhere
            ],
            decision=explanation.decision,
            history=[event_view(event) for event in explanation.events],
        )
    return ctx.respond_read(view, namespace)


def find_shard(ctx: RequestContext[Any]) -> Shard:
    """Return the requested shard, or raise `shard_not_found`."""
    shard = ctx.namespace.shards.get(ctx.key)
    if shard is None:
        raise ApiError("shard_not_found", f"shard {ctx.key!r} does not exist")
    return shard


def respond_shard(ctx: RequestContext[Any], shard: Shard, status: int) -> web.Response:
    """Respond with a shard, without explanations."""
    view = _shard_view(ctx, soft_state_if_leader(ctx), shard)
    return ctx.respond(view, status, ctx.app.freshness(ctx.namespace))


def _shard_view(ctx: RequestContext[Any], soft: SoftState | None, shard: Shard) -> ShardView:
    namespace, now = ctx.namespace, ctx.app.clock.monotonic()
    stats = None if soft is None else shard_stats(soft, shard.key, now)
    owner = namespace.executors.get(shard.executor or "")
    series = None if soft is None else soft.tasks.of_task_or_job(shard)
    return ShardView(
        key=shard.key,
        state=shard.state,
        health=None if soft is None else health_of(namespace, soft, shard, now),
        failures=0 if series is None else series.count,
        running_s=series.running_s
        if soft and series and series is soft.tasks.of_shard(shard)
        else None,
        oldest_job_s=None if soft is None else soft.work.oldest_s(shard),
        child_error=None if soft is None else soft.work.child_error(shard),
        last_error=None if soft is None else _error_view(soft, shard, ctx.app.clock.wall_ms()),
        executor=shard.executor,
        host=owner.profile.host if owner else None,
        epoch=shard.epoch,
        next=shard.target,
        load=stats.load if stats else None,
        memory=namespace.memory.by_key.get(shard.key),
        pool=namespace.pools.of_key(shard.key),
        pinned=shard.pin,
        pinned_until=_optional_timestamp(shard.pin_until_ms),
        pin_reason=shard.pin_note,
        parked=shown_note(shard.note) if shard.fate is Fate.PARKED else None,
        strikes=[
            StrikeView(kind=strike.kind, executor=strike.executor, at=timestamp(strike.at_ms))
            for strike in shard.strikes
        ],
        retiring=shard.fate is Fate.RETIRED,
        temporary=shard.key in namespace.temporary,
        overdue=shard.overdue,
        waiting=work_of_shard(soft, shard, now),
        cooldown_left_s=stats.cooldown_left_s if stats else None,
        reserved=shard.reserved,
        previous=shard.previous,
        since=None if shard.executor is None else timestamp(shard.since_ms),
        why=shard.cause.value if shard.epoch else "",
        next_why=None if shard.next_cause is None else shard.next_cause.value,
    )


def _error_view(soft: SoftState, shard: Shard, at_ms: int) -> ShardErrorView | None:
    error = last_error(soft, shard, at_ms)
    if error is None:
        return None
    return ShardErrorView(
        error=error.text,
        pattern=error_pattern(shard.key, error.text),
        executor=error.executor,
        at=timestamp(error.at_ms),
    )


def _past_owner_view(owner: OwnerAtTime, at_ms: int) -> PastOwner:
    since, until = _optional_timestamp(owner.since_ms), _optional_timestamp(owner.until_ms)
    known_from = _optional_timestamp(owner.known_from_ms)
    period = f"from {since} until {until or 'now'}"
    if not owner.is_known:
        summary = f"the owner before {known_from} is unknown"
    elif owner.executor is None:
        summary = f"it was unassigned {period}"
    else:
        summary = f"{owner.executor} owned it under epoch {owner.epoch}, {period}"
    return PastOwner(
        at=timestamp(at_ms),
        known=owner.is_known,
        executor=owner.executor,
        epoch=owner.epoch or None,
        since=since,
        until=until,
        known_from=known_from,
        told=summary,
    )


def _optional_timestamp(at_ms: int | None) -> str | None:
    return None if at_ms is None else timestamp(at_ms)


def _load_order(soft: SoftState | None, shard: Shard) -> tuple[float, str]:
    """Sort key: heaviest first, unmeasured last, ties by shard key."""
    load = None if soft is None else soft.loads.smoothed(shard.key)
    return (1.0 if load is None else -load, shard.key)


def _encode_page_token(position: str) -> str:
    return base64.urlsafe_b64encode(position.encode()).decode().rstrip("=")


def _decode_page_token(token: str, *, by_load: bool) -> str:
    """Return the last key of the previous page, or an offset when sorting by load."""
    padded = token + "=" * (-len(token) % 4)
    try:
        text = base64.b64decode(padded, altchars=b"-_", validate=True).decode()
    except ValueError:
        raise invalid("page", "is not a valid page token; use `next_page`") from None
    if by_load and text and not (text.isascii() and text.isdigit() and len(text) <= 9):
        raise invalid("page", "belongs to a different sort order")
    return text
