"""The handler for an executor's acknowledgements."""

from collections.abc import Collection, Iterator, Sequence
from itertools import batched
from math import ceil
from typing import Final

from aiohttp import web
from msgspec import UNSET

from coordinator.api.dispatch.context import RequestContext
from coordinator.api.handlers.executor_access import check_host_scope
from coordinator.api.handlers.heartbeat_response import (
    accepts_clean_stops,
    accepts_ends,
    keeps_wakes,
)
from coordinator.api.http.problems import refused
from coordinator.api.http.query import check_keys
from coordinator.api.schemas.data_plane import (
    AcksRequest,
    ClaimRecord,
    CursorResponse,
    FinishRecord,
)
from coordinator.core.commands import (
    Acknowledge,
    ConfirmedEnd,
    EndShards,
    FailedStop,
    RecordFailedStops,
    Refused,
)
from coordinator.core.failures.trackers.unasked import is_first_assignment
from coordinator.core.model.events import EVENTS_PER_KIND_MAX
from coordinator.core.model.formats import KEPT_WAKES_FORMAT
from coordinator.core.model.types import (
    Claim,
    NamespaceKind,
)
from coordinator.core.rules.retirement import is_kept

ACKS_PER_ENTRY: Final = 1_000
"""The most claims of each kind in one log entry. A request has room for 40,000."""
_CLOCK_LEAD_MS: Final = 1_000
"""A smaller lead of the leader's clock may be the request's time on the way."""


async def acks(ctx: RequestContext[AcksRequest]) -> web.Response:
    """Commit the shards that an executor has released, prepared, failed to start or given up."""
    body, namespace = ctx.body, ctx.namespace
    check_host_scope(ctx.caller, namespace, ctx.executor, body.incarnation)
    check_keys("released", [claim.key for claim in body.released])
    check_keys("prepared", [claim.key for claim in body.prepared])
    check_keys("failed", [claim.key for claim in body.failed])
    check_keys("idle", [claim.key for claim in body.idle])
    check_keys("finished", [claim.key for claim in body.finished])
    check_keys("failed_stops", [stop.key for stop in body.failed_stops])
    check_keys("clean_stops", [claim.key for claim in body.clean_stops])
    check_keys("ends", [end.key for end in body.ends])
    reports, name = ctx.app.leader.shard_reports, ctx.namespace_name
    for failures in (body.failed, body.failed_stops):
        reports.record_fences(name, ((f.key, f.fence_epoch, f.error) for f in failures))
    # First, so that whoever sees a release also sees its failure.
    await _record_failed_stops(ctx)
    ends_shards = bool(body.idle or body.finished)
    steps = (body.released, body.prepared, body.failed, body.clean_stops, body.ends)
    if any(steps) or not (ends_shards or body.failed_stops):
        # A confirmation has no effect after its release, so all are committed by the first one.
        stops, ends = _clean_stops(ctx), _confirmed_ends(ctx)
        *earlier, last = [(stops[batch], ends[batch]) for batch in _batches(stops, ends)]
        for confirmations in earlier:
            await _acknowledge(ctx, slice(0), *confirmations)
        for batch in _batches(body.released, body.prepared, body.failed):
            await _acknowledge(ctx, batch, *(([], []) if batch.start else last))
    kept: list[str] = []
    for batch in _batches(body.finished, body.idle):
        kept += await _end_finished_shards(ctx, body.finished[batch])
        idle = body.idle[batch]
        if body.only_new:
            kept += [claim.key for claim in idle if not _is_new(ctx, claim.key)]
            idle = [claim for claim in idle if _is_new(ctx, claim.key)]
        kept += await _end_idle_shards(ctx, idle)
    cursor = ctx.cursor_of(ctx.namespace)
    pinned = _pinned(ctx) or UNSET
    return ctx.respond(
        CursorResponse(cursor=cursor, kept=kept if ends_shards else UNSET, pinned=pinned)
    )


def _pinned(ctx: RequestContext[AcksRequest]) -> list[str]:
    """Return the finished shards that would end without their pin."""
    namespace = ctx.namespace
    if namespace.info.kind is NamespaceKind.FIXED:
        return []
    return [claim.key for claim in ctx.body.finished if claim.key in namespace.pinned]


def _is_new(ctx: RequestContext[AcksRequest], key: str) -> bool:
    shard = ctx.namespace.shards.get(key)
    return shard is not None and is_first_assignment(shard)


def _batches(*lists: Collection[object]) -> Iterator[slice]:
    """Yield the slices that cover the longest list, and at least one."""
    for start in range(0, max(1, *map(len, lists)), ACKS_PER_ENTRY):
        yield slice(start, start + ACKS_PER_ENTRY)


def _clean_stops(ctx: RequestContext[AcksRequest]) -> list[Claim]:
    """Return the confirmations that can be stored, and that the request does not contradict."""
    if not ctx.body.clean_stops or not accepts_clean_stops(ctx.app):
        return []
    failed = {one.key for one in ctx.body.failed} | {one.key for one in ctx.body.failed_stops}
    return [Claim(one.key, one.epoch) for one in ctx.body.clean_stops if one.key not in failed]


def _confirmed_ends(ctx: RequestContext[AcksRequest]) -> list[ConfirmedEnd]:
    now_ms = ctx.app.clock.wall_ms() - _clock_lead_ms(ctx)
    now_ms += 1  # rounded up, so that no key wakes before its time
    takes_missing = keeps_wakes(ctx.app)
    return [
        ConfirmedEnd(
            end.key,
            end.epoch,
            now_ms + ceil(1000 * end.wake_in_s) if isinstance(end.wake_in_s, float) else None,
            end.used_ms,
            keeps_wake=end.wake_in_s is UNSET,
            misses_state=end.is_missing and takes_missing and not _is_new(ctx, end.key),
        )
        for end in (ctx.body.ends if accepts_ends(ctx.app) else ())
    ]


def _clock_lead_ms(ctx: RequestContext[AcksRequest]) -> int:
    """Nobody knows which clock is right. An early wake is harmless, and a late one is not."""
    lead_ms = ctx.app.clock.wall_ms() - ctx.body.now_ms
    return lead_ms if ctx.body.now_ms and lead_ms >= _CLOCK_LEAD_MS else 0


async def _acknowledge(
    ctx: RequestContext[AcksRequest],
    batch: slice,
    clean_stops: list[Claim],
    ends: list[ConfirmedEnd],
) -> None:
    body, name = ctx.body, ctx.namespace_name
    never_started: list[str] = []
    if failed := body.failed[batch]:
        errors = ((f.key, f.epoch, f.error) for f in failed)
        ctx.app.leader.shard_reports.record_start_errors(name, ctx.executor, errors)
        timeouts = ((f.key, f.epoch, f.idle_timeout_s, f.new_timeout_s) for f in failed)
        never_started = ctx.app.leader.shard_reports.record_timeouts(
            name, ctx.executor, timeouts, can_replicate=accepts_ends(ctx.app)
        )
    unanswered = (end.key for end in ends if end.keeps_wake)
    ctx.app.leader.shard_reports.log_unanswered_wakes(name, ctx.executor, unanswered)
    command = Acknowledge(
        namespace=name,
        executor=ctx.executor,
        incarnation=body.incarnation,
        released=tuple(Claim(claim.key, claim.epoch) for claim in body.released[batch]),
        prepared=tuple(Claim(claim.key, claim.epoch) for claim in body.prepared[batch]),
        failed=tuple(Claim(claim.key, claim.epoch) for claim in failed),
        at_ms=ctx.app.clock.wall_ms(),
        clean_stops=tuple(clean_stops),
        ends=tuple(ends),
        never_started=tuple(never_started),
        has_wakes=body.has_wakes and keeps_wakes(ctx.app),
        clock_lead_ms=_clock_lead_ms(ctx) if keeps_wakes(ctx.app) else 0,
    )
    outcome = await ctx.app.store.execute(command)
    if isinstance(outcome, Refused):
        raise refused(outcome)


async def _record_failed_stops(ctx: RequestContext[AcksRequest]) -> None:
    stops = [FailedStop(s.key, s.epoch, s.cause, s.error) for s in ctx.body.failed_stops]
    for batch in batched(stops, EVENTS_PER_KIND_MAX):  # a merged event would not name the shards
        await ctx.app.leader.shard_reports.record_failed_stops(
            RecordFailedStops(
                namespace=ctx.namespace_name,
                executor=ctx.executor,
                stops=batch,
                at_ms=ctx.app.clock.wall_ms(),
            )
        )


async def _end_finished_shards(
    ctx: RequestContext[AcksRequest], claims: list[FinishRecord]
) -> list[str]:
    kept: list[str] = []
    for wake in dict.fromkeys(claim.wake for claim in claims):
        same = [claim for claim in claims if claim.wake == wake]
        kept += await _end_shards(ctx, same, confirms=wake == "confirm", cancels=wake == "cancel")
    return kept


async def _end_idle_shards(
    ctx: RequestContext[AcksRequest], claims: list[ClaimRecord]
) -> list[str]:
    namespace, confirms = ctx.namespace, ctx.body.confirms_ends
    if confirms and not accepts_ends(ctx.app):
        return [claim.key for claim in claims]
    if namespace.info.policy.idle_shard_ttl_s is not None:
        return await _end_shards(ctx, claims, confirms=confirms, is_idle=True)
    # The executor has its own timeout. The rule for idle shards needs the policy's, so the
    # temporary ones end by the rule for finished shards.
    temporary = [claim for claim in claims if claim.key in namespace.temporary]
    declared = [claim.key for claim in claims if claim.key not in namespace.temporary]
    return declared + await _end_shards(ctx, temporary, confirms=confirms, is_own_timeout=True)


async def _end_shards(
    ctx: RequestContext[AcksRequest],
    claims: Sequence[ClaimRecord | FinishRecord],
    *,
    confirms: bool,
    cancels: bool = False,
    is_idle: bool = False,
    is_own_timeout: bool = False,
) -> list[str]:
    """Begin to retire shards, and return the keys of those that are exempt."""
    if not claims:
        return []
    with_wakes = [claim.key for claim in claims if claim.key in ctx.namespace.wakes.by_key]
    if with_wakes:
        await ctx.app.store.use_format_if_readable(KEPT_WAKES_FORMAT)
    if not (confirms or cancels):
        reports = ctx.app.leader.shard_reports
        reports.log_unanswered_wakes(ctx.namespace_name, ctx.executor, with_wakes)
    command = EndShards(
        namespace=ctx.namespace_name,
        executor=ctx.executor,
        incarnation=ctx.body.incarnation,
        claims=tuple(Claim(claim.key, claim.epoch) for claim in claims),
        is_idle=is_idle,
        needs_confirmation=confirms,
        cancels_wakes=cancels and bool(with_wakes),
        is_own_timeout=is_own_timeout and keeps_wakes(ctx.app),
        at_ms=ctx.app.clock.wall_ms(),
    )
    is_early = ctx.body.is_early and (is_idle or is_own_timeout)
    outcome = await ctx.app.leader.shard_reports.end_shards(command, is_early=is_early)
    if isinstance(outcome, Refused):
        raise refused(outcome)
    namespace = ctx.namespace
    return [claim.key for claim in claims if is_kept(namespace, claim.key, is_idle=is_idle)]
