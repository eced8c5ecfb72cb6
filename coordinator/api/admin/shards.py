"""Routes that list and show shards. Unlike an owner lookup, they never create a shard."""

from typing import Any, Final

import msgspec
from aiohttp import web

from coordinator.api.admin.awaited_work import work_of_shard
from coordinator.api.admin.events import event_view
from coordinator.api.admin.job_views import jobs_of_shard
from coordinator.api.admin.leader_state import soft_state_if_leader
from coordinator.api.admin.request_views import executor_requests, shard_requests
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.shard_pages import FIGURES, read_page
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import (
    BY_EXECUTOR,
    NS,
    SHARD,
    page_parameter,
    time_parameter,
)
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http import page_tokens
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import optional_instant_ms
from coordinator.api.schemas.shards import ShardsResponse, ShardView
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.ownership_history import OwnerAtTime
from coordinator.core.model.shard import Fate, Shard, ShardState
from coordinator.core.queries.explain import explain
from coordinator.core.queries.failures import error_pattern, last_error, shown_note
from coordinator.core.queries.shard_health import Health, health_of
from coordinator.core.queries.status import shard_stats
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import NotThere, ShardErrorView, ShardThen, Strike

routes: Final = RouteTable()
NO_SHARD: Final = ("shard_not_found",)
PAGE_DEFAULT: Final = 100
# Shards per page. Building a full page blocks the event loop for about 30 ms.
PAGE_MAX: Final = 1000
CLOCK_SKEW_MS: Final = 5_000  # How far `at` may be ahead of this node's clock.
PAGE_PARAMETERS: Final = (
    Parameter("limit", f"Page size. Default: {PAGE_DEFAULT}.", "integer", upper=PAGE_MAX),
    page_parameter(page_tokens.PATTERN),
)


def page_limit(ctx: RequestContext[None]) -> int:
    """Return the requested page size."""
    return int(ctx.query.get("limit", PAGE_DEFAULT))


@routes.read(
    f"{NS}/shards",
    "shards.list_all",
    ShardsResponse,
    leader=LeaderForwarding.PREFERRED,
    parameters=(
        BY_EXECUTOR,
        Parameter("state", "Filter by state.", choices=tuple(map(str, ShardState))),
        Parameter("health", "Filter by health.", choices=tuple(map(str, Health))),
        Parameter(
            "sort",
            "Sort by key (default), or by a figure in descending order.",
            choices=("key", *FIGURES),
        ),
        *PAGE_PARAMETERS,
    ),
    errors=("conflict", "recovering"),
)
async def list_shards(ctx: RequestContext[None]) -> web.Response:
    """List shards."""
    page = await read_page(ctx, page_limit(ctx))
    soft = soft_state_if_leader(ctx)
    response = ShardsResponse(
        shards=[_shard_view(ctx, soft, shard) for shard in page.shards],
        total=page.total,
        next_page=page.next_page,
    )
    return ctx.respond_read(response, ctx.namespace)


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
                NotThere(executor=other.executor, rule=other.rule.value, why=other.words)
                for other in explanation.elsewhere
            ],
            decision=explanation.decision,
            executor_requests=executor_requests(namespace, soft, shard.executor or "", now),
            history=[event_view(event) for event in explanation.events],
        )
    return ctx.respond_read(view, namespace)


def find_shard(ctx: RequestContext[Any]) -> Shard:
    """Return the requested shard, or raise `shard_not_found`."""
    require_awake(ctx)
    if (shard := ctx.namespace.shards.get(ctx.key)) is None:
        raise ApiError("shard_not_found", f"shard {ctx.key!r} does not exist")
    return shard


def asleep_until_ms(namespace: NamespaceState, key: str) -> int | None:
    """Return the time of the key's wake, or None if it is not asleep."""
    wake = namespace.wakes.by_key.get(key)
    return None if wake is None or key in namespace.shards else wake.at_ms or 0


def require_awake(ctx: RequestContext[Any]) -> None:
    """Raise `shard_not_found` with the time of the wake, if the requested key is asleep."""
    if (wake_ms := asleep_until_ms(ctx.namespace, ctx.key)) is not None:
        until = timestamp(wake_ms)
        detail = f"shard {ctx.key!r} is asleep until {until}; a router's lookup starts it earlier"
        raise ApiError("shard_not_found", detail)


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
        parked_until=_optional_timestamp(namespace.park_ends.get(shard.key)),
        parked_by=COORDINATOR if shard.is_auto_parked else namespace.park_authors.get(shard.key),
        strikes=[
            Strike(kind=strike.kind, executor=strike.executor, at=timestamp(strike.at_ms))
            for strike in shard.strikes
        ],
        retiring=shard.fate is Fate.RETIRED,
        temporary=shard.key in namespace.temporary,
        overdue=shard.overdue,
        waiting=work_of_shard(soft, shard, now),
        requests=shard_requests(namespace, soft, shard, now),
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


def _past_owner_view(owner: OwnerAtTime, at_ms: int) -> ShardThen:
    since, until = _optional_timestamp(owner.since_ms), _optional_timestamp(owner.until_ms)
    known_from = _optional_timestamp(owner.known_from_ms)
    period = f"from {since} until {until or 'now'}"
    if not owner.is_known:
        summary = f"the owner before {known_from} is unknown"
    elif owner.executor is None:
        summary = f"it was unassigned {period}"
    else:
        summary = f"{owner.executor} owned it under epoch {owner.epoch}, {period}"
    return ShardThen(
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
