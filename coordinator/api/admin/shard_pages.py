"""Chooses the shards on a page, so that one that exists throughout a list is on exactly one.

Many readers want no second page, so the first one sorts little and keeps little.
"""

import asyncio
from array import array
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Sequence
from functools import partial
from heapq import merge, nsmallest
from itertools import islice
from operator import methodcaller
from typing import Final, NamedTuple

from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.admin.request_views import shard_requests
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.listings import SLICE_KEYS, Listing, LoadList, SortedKeys
from coordinator.api.http.page_tokens import KeyPosition, LoadPosition
from coordinator.api.http.problems import ApiError
from coordinator.core.model.shard import Shard
from coordinator.core.queries.shard_health import health_of
from coordinator.core.queries.status import load_ranks
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.table import PARTS
from coordinator.core.tracking.soft_state import SoftState

# Shards searched per loop iteration. A million at once take 0.6 s, which causes an election.
SCAN_SHARDS: Final = 5_000
FIGURES: Final = ("load", "latency", "errors")
"""The orders that change between pages. All are paged like that by load."""


class Page(NamedTuple):
    """The content of one response."""

    shards: list[Shard]
    total: int
    next_page: str | None


async def read_page(ctx: RequestContext[None], limit: int) -> Page:
    """Return the page that the request asks for. Only the last page of a list can be empty."""
    if ctx.query.get("sort") in FIGURES:
        first, later = _first_by_load, _later_by_load
    else:
        first, later = _first_by_key, _later_by_key
    token = ctx.query.get("page")
    page = await (later(ctx, limit, token) if token else first(ctx, limit))
    # Shards may have changed since the scan. Clients take an empty page for the end of the list.
    while not page.shards and page.next_page is not None:
        page = await later(ctx, limit, page.next_page)
    return page


async def _first_by_key(ctx: RequestContext[None], limit: int) -> Page:
    ctx.app.listings.discard(_query_in_term(ctx))
    revision = ctx.namespace.revision
    found = await _sort_by_key(ctx, limit)
    keys = [*found.keys]
    position = KeyPosition(_key_rank(ctx)(keys[-1]), revision) if found.total > limit else None
    return await _page(ctx, keys, found.total, position)


async def _later_by_key(ctx: RequestContext[None], limit: int, token: str) -> Page:
    last_key, oldest = KeyPosition.parse(token)
    if (current := ctx.namespace.revision) < oldest:  # shards may be missing here
        detail = f"this node is at revision {current}, and the list began at {oldest}"
        raise ApiError("recovering", detail)
    rank = _key_rank(ctx)
    listing = ctx.app.listings.keep(_query_in_term(ctx), oldest=oldest, current=current)
    await listing.load(partial(_sort_by_key, ctx, None))
    start = await listing.index_after(last_key, rank)
    keys = await listing.between(start, start + limit)
    position = KeyPosition(rank(keys[-1]), oldest) if start + limit < listing.total else None
    return await _page(ctx, keys, listing.total, position)


async def _first_by_load(ctx: RequestContext[None], limit: int) -> Page:
    query = _query(ctx)
    found = await _sort_by_load(ctx, limit)
    keys, position = [*found.keys], None
    if found.total > limit:
        name = ctx.app.load_lists.begin(LoadList(query, keys, found.total))
        position = LoadPosition(name).after(keys)
    return await _page(ctx, keys, found.total, position)


async def _later_by_load(ctx: RequestContext[None], limit: int, token: str) -> Page:
    position = LoadPosition.parse(token)
    resumed = ctx.app.load_lists.resume(position.name, _query(ctx))
    if resumed is None:
        position, rest = await _sort_again(ctx, position)
        first_page: Sequence[str] = ()
    else:
        first_page, rest = resumed[0].first_page, resumed[1]
        await rest.load(partial(_sort_by_load, ctx, None, first_page))
    start = max(0, position.offset - len(first_page))
    keys = await rest.between(start, start + limit)
    has_more = start + limit < rest.total
    if not has_more:
        ctx.app.load_lists.finish(position.name)
    following = position.after(keys) if has_more else None
    return await _page(ctx, keys, len(first_page) + rest.total, following)


async def _sort_again(
    ctx: RequestContext[None], lost: LoadPosition
) -> tuple[LoadPosition, Listing]:
    """Replace a list that this node does not have, if that skips and repeats no shard."""
    listing = Listing()
    await listing.load(partial(_sort_by_load, ctx, None))
    position, end = LoadPosition(lost.name), min(lost.offset, listing.total)
    for start in range(0, end, SLICE_KEYS):
        position = position.after(await listing.between(start, min(start + SLICE_KEYS, end)))
        await asyncio.sleep(0)
    if position != lost:
        raise ApiError(
            "conflict",
            f"the order by {ctx.query['sort']} has changed, and this node does not have the former"
            " one, as after an election or a long pause; start again without `page`",
        )
    name = ctx.app.load_lists.begin(LoadList(_query(ctx), (), listing.total, listing))
    return position._replace(name=name), listing


async def _page(
    ctx: RequestContext[None],
    keys: list[str],
    total: int,
    position: KeyPosition | LoadPosition | None,
) -> Page:
    await asyncio.sleep(0)  # the last slice of the scan was as long as the page will be
    shards = _matching(ctx, map(ctx.namespace.shards.get, keys))
    return Page(shards, total, None if position is None else str(position))


def _query(ctx: RequestContext[None]) -> Hashable:
    info, sort = ctx.namespace.info, ctx.query.get("sort", "key")
    filters = map(ctx.query.get, ("executor", "state", "health"))
    return info.name, info.created_revision, sort, *filters


def _query_in_term(ctx: RequestContext[None]) -> Hashable:
    """Name the listing that all lists by key with these filters share.

    A list must have every shard that matched at its first page, and health changes without a
    revision. No listing from before that page is therefore used, nor one from an earlier term,
    since when another leader may have served it.
    """
    soft = soft_state_if_leader(ctx)
    return _query(ctx), None if soft is None else soft.began_at


async def _sort_by_key(ctx: RequestContext[None], limit: int | None) -> SortedKeys:
    runs, total, rank = [], 0, _key_rank(ctx)
    async for shards in _scan(ctx):
        runs.append(nsmallest(limit or len(shards), [shard.key for shard in shards], key=rank))
        total += len(shards)
    return SortedKeys(islice(merge(*runs, key=rank), limit), total)


def _key_rank(ctx: RequestContext[None]) -> Callable[[str], str]:
    """Padding sorts the keys of a fixed namespace by number."""
    return methodcaller("zfill", len(str(ctx.namespace.info.shard_count)))


async def _sort_by_load(
    ctx: RequestContext[None], limit: int | None, without: Iterable[str] = ()
) -> SortedKeys:
    runs, total, left_out = [], 0, set(without)
    async for scanned in _scan(ctx):
        shards = [shard for shard in scanned if shard.key not in left_out] if left_out else scanned
        pairs = map(_order(ctx), shards)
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


def _order(ctx: RequestContext[None]) -> Callable[[Shard], tuple[float, str]]:
    soft, sort = soft_state_if_leader(ctx), ctx.query["sort"]
    if sort == "load":
        return partial(_load_order, soft)
    if soft is None:  # the order by key would say that no shard is slow
        raise ApiError("no_leader", "only the leader knows the requests of shards; retry")
    return partial(_request_order, ctx.namespace, soft, sort, ctx.app.clock.monotonic())


def _request_order(
    namespace: NamespaceState, soft: SoftState, sort: str, now: float, shard: Shard
) -> tuple[float, str]:
    """Sort key: slowest or most failing first, unlisted last, ties by shard key."""
    view = shard_requests(namespace, soft, shard, now)
    if view is None:
        return 1.0, shard.key
    return -(view.errors if sort == "errors" else view.mean_s or 0.0), shard.key


def _load_order(soft: SoftState | None, shard: Shard) -> tuple[float, str]:
    """Sort key: heaviest first, unmeasured last, ties by shard key."""
    load = None if soft is None else soft.loads.smoothed(shard.key)
    return (1.0 if load is None else -load_ranks([load])[0], shard.key)
