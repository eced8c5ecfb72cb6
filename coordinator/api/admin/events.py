"""Routes that read the event log and undo the actions in it.

An event cursor holds an event ID instead of a revision, so a page can end within a commit.
"""

from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.drain_checks import commit_drain, recent_overload
from coordinator.api.admin.previews import preview_checked_drain
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import action_fields, submit_command
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import (
    AFTER,
    BY_EXECUTOR,
    BY_HOST,
    BY_SHARD,
    NS,
    SINCE,
    UNTIL,
    WAIT,
    WATCH,
)
from coordinator.api.dispatch.route import Parameter
from coordinator.api.handlers.routing import wait_for_revision
from coordinator.api.http.cursor import Cursor, CursorPosition
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import boolean, optional_instant_ms
from coordinator.api.schemas.events import UndoRequest
from coordinator.core.commands import Applied, UndoAction
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.events import Event, EventKind, position_at, revision_of
from coordinator.core.model.types import TargetKind
from coordinator.core.queries.failures import shown_note
from coordinator.core.rules.handoffs import ABORTED_BY_LEADER
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.watches import EVENTS
from shard_coordinator.views import EventsPage, EventView

routes: Final = RouteTable()
_ABORTED: Final = (
    "it was not needed and would interrupt running work, its warm-up timed out,"
    " or its target closed"
)
"""Replaces the text that entries before format 9 store, which omits withdrawn moves."""
PAGE_DEFAULT: Final = 100
PAGE_MAX: Final = 1000  # Events per page. A full page is about 500 KB.
_ROWS_PER_EVENT: Final = 4  # What an event in a response costs, in the rows of `ResponsePacer`.

_BY_KIND: Final = Parameter(
    "kind",
    "Filter by event kinds, separated by commas.",
    pattern="({0})(,({0}))*".format("|".join(EventKind)),
    pattern_error=f"is not one of {', '.join(EventKind)}",
)
_ACTIONS_ONLY: Final = Parameter("orders", "Return only operator actions.", "boolean")
_BEFORE: Final = Parameter(
    "before",
    "Return only events with a smaller `id`. Use it to read older pages.",
    pattern="[0-9]{1,16}",
    pattern_error="is not the `id` of an event",
)
_FILTERS: Final = (_BY_KIND, BY_SHARD, BY_EXECUTOR, BY_HOST, SINCE, UNTIL, _BEFORE, _ACTIONS_ONLY)
_LIMIT: Final = Parameter(
    "limit", f"Page size. Default: {PAGE_DEFAULT}.", "integer", upper=PAGE_MAX
)

EventFilter = Callable[[Event], bool]


@routes.read(
    f"{NS}/events",
    "events.list_all",
    EventsPage,
    parameters=(AFTER, WAIT, *_FILTERS, _LIMIT),
    statuses=(200, 304),
    errors=WATCH,
)
async def list_events(ctx: RequestContext[None]) -> web.Response:
    """List or follow events.

    Without `after`, the response has the newest events.
    """
    matches = _build_filter(ctx)
    limit = int(ctx.query.get("limit", PAGE_DEFAULT))
    cursor = ctx.cursor
    if cursor is None:
        if ctx.wait_s:
            raise invalid("wait", "requires the `after` parameter")
        await _wait_for_budget(ctx, 0, limit)
        newest = [*islice(filter(matches, reversed(ctx.namespace.events)), limit)][::-1]
        return _respond_page(ctx, ctx.namespace, newest, limit, missed=False)
    await _catch_up(ctx, cursor)
    await _wait_for_budget(ctx, _position_of(ctx, cursor), limit)
    namespace, position = ctx.namespace, _position_of(ctx, cursor)
    same_cluster = cursor.cluster_id == ctx.app.cluster_id
    missed = not same_cluster or position < namespace.events.forgotten
    events = _read_page(namespace, position, matches, limit)
    if not events:
        namespace, events, missed_in_wait = await _wait_for_events(ctx, namespace, matches, limit)
        missed |= missed_in_wait
    # If only non-matching events arrived, an empty page advances the cursor. Otherwise a client
    # with a narrow filter would get `missed` once those events are discarded.
    if not events and same_cluster and revision_of(position) >= namespace.events.last_revision:
        return web.Response(status=304, headers=ctx.app.freshness(namespace))
    return _respond_page(ctx, namespace, events, limit, missed=missed)


@routes.action(
    f"{NS}/events/{{event}}/undo",
    "undo.undo",
    EventView,
    errors=(
        "event_not_found",
        "executor_not_found",
        "shard_not_found",
        "shard_parked",
        "precondition_failed",
        "quota_exceeded",
        "would_overload",
    ),
)
async def undo(ctx: RequestContext[UndoRequest]) -> web.Response:
    """Undo the action that an event records.

    The response is the event of the undo.
    """
    event = _find_event(ctx)
    command = UndoAction(**action_fields(ctx), event=event.id)
    preview = execute = None
    warnings = []
    drain = event.former.drain if event.former else None
    if drain and (drain.kind, drain.target) not in ctx.namespace.drains:  # The undo restarts it.
        target = (drain.kind, drain.target)
        warnings = recent_overload(ctx, ctx.namespace_name, target)
        preview = partial(preview_checked_drain, ctx, target)
        if isinstance(ctx.app.store.check(command), Applied):  # Other errors take precedence.
            execute = partial(commit_drain, ctx, target)

    def respond(_: Applied) -> web.Response:
        for later in reversed(list(ctx.namespace.events)):
            if later.undoes == event.id:
                return ctx.respond(event_view(later))
        raise ApiError("event_not_found", f"the undo of event {event.id} is no longer in the log")

    would = f"undo {_describe(event)}"
    return await submit_command(
        ctx, command, respond, would=would, preview=preview, execute=execute, warnings=warnings
    )


def _find_event(ctx: RequestContext[Any]) -> Event:
    text = ctx.path["event"]
    is_number = text.isascii() and text.isdigit() and len(text) <= 16
    event = ctx.namespace.events.find(int(text)) if is_number else None
    if event is None:
        raise ApiError("event_not_found", f"event {text[:64]!r} is not in the event log")
    return event


def _describe(event: Event) -> str:
    text = f"event {event.id}: {event.kind}"
    if subject := event.shard or event.executor or event.host or event.zone:
        text += f" of {subject}" + (f" to {event.target}" if event.target else "")
    return f"{text}, by {event.by}" if event.by else text


def _build_filter(ctx: RequestContext[None]) -> EventFilter:
    namespace, query = ctx.namespace, ctx.query
    kinds = query["kind"].split(",") if "kind" in query else ()
    shard, executor, host = query.get("shard"), query.get("executor"), query.get("host")
    since_ms, until_ms = optional_instant_ms(query, "since"), optional_instant_ms(query, "until")
    actions_only = boolean(query, "orders")
    before = int(query["before"]) if "before" in query else inf
    on_host = {member.id for member in namespace.covered((TargetKind.HOST, host))} if host else ()

    def matches(event: Event) -> bool:
        return (
            event.id < before
            and (not kinds or event.kind in kinds)
            and shard in (None, event.shard)
            and executor in (None, event.executor, event.target)
            and (host in (None, event.host) or event.executor in on_host or event.target in on_host)
            and (since_ms is None or event.at_ms >= since_ms)
            and (until_ms is None or event.at_ms <= until_ms)
            and (not actions_only or _is_operator_action(event))
        )

    return matches


def _is_operator_action(event: Event) -> bool:
    """An expiry is none, because `shardctl undo` would take it for the latest action."""
    # The leader ends its own holds, and cordons cut-off workers, under the name "coordinator".
    may_be_automatic = event.kind in (
        EventKind.SHARD_UNPARKED,
        EventKind.MASS_FAILURE_PROCEEDED,
        EventKind.CORDON_STARTED,
        EventKind.CORDON_ENDED,
    )
    return event.by != "" and not (may_be_automatic and event.by == COORDINATOR)


async def _catch_up(ctx: RequestContext[None], cursor: Cursor) -> None:
    """Return once this node has applied the commit that the cursor points into."""
    commit = Cursor(cursor.cluster_id, revision_of(cursor.revision))
    if commit.position(ctx.app.cluster_id, ctx.namespace.revision) is CursorPosition.AHEAD:
        await wait_for_revision(ctx, ctx.namespace.info.name, commit)


def _position_of(ctx: RequestContext[None], cursor: Cursor) -> int:
    return cursor.revision if cursor.cluster_id == ctx.app.cluster_id else 0


async def _wait_for_budget(ctx: RequestContext[None], position: int, limit: int) -> None:
    """Wait until the node has time to filter the events after a position, and to send a page."""
    count = ctx.namespace.events.count_after(position)
    await ctx.app.polls.pacer.wait("events", count // 2 + _ROWS_PER_EVENT * min(count, limit))


async def _wait_for_events(
    ctx: RequestContext[None], namespace: NamespaceState, matches: EventFilter, limit: int
) -> tuple[NamespaceState, list[Event], bool]:
    """Wait until a matching event arrives or the poll times out. Each event is tested once.

    The last result tells whether events were discarded before they were tested.
    """
    clock = ctx.app.clock
    deadline = clock.monotonic() + ctx.wait_s
    events: list[Event] = []
    missed, has_changed = False, True
    while has_changed and not events and (remaining_s := deadline - clock.monotonic()) > 0.0:
        revision = namespace.events.last_revision
        position, topic = position_at(revision), (namespace.info.name, EVENTS)
        if has_changed := await ctx.app.polls.changed(ctx.request, topic, revision, remaining_s):
            await _wait_for_budget(ctx, position, limit)
        # Also after a timeout: the response's cursor would skip an event that has come since.
        namespace = ctx.namespace
        missed |= position < namespace.events.forgotten
        events = _read_page(namespace, position, matches, limit)
    return namespace, events, missed


def _read_page(
    namespace: NamespaceState, position: int, matches: EventFilter, limit: int
) -> list[Event]:
    """Return up to `limit + 1` events. The extra one shows that another page follows."""
    return list(islice(filter(matches, namespace.events.after(position)), limit + 1))


def _respond_page(
    ctx: RequestContext[None],
    namespace: NamespaceState,
    events: list[Event],
    limit: int,
    *,
    missed: bool,
) -> web.Response:
    page, has_more = events[:limit], len(events) > limit
    position = page[-1].id if has_more else position_at(namespace.revision)
    response = EventsPage(
        events=[event_view(event) for event in page],
        cursor=str(Cursor(ctx.app.cluster_id, position)),
        more=has_more,
        missed=missed,
        caller=ctx.actor,
    )
    return ctx.respond_read(response, namespace)


def event_view(event: Event) -> EventView:
    """Convert an event to its response schema."""
    return EventView(
        id=event.id,
        at=timestamp(event.at_ms),
        kind=event.kind,
        shard=event.shard,
        epoch=event.epoch,
        executor=event.executor,
        target=event.target,
        host=event.host,
        zone=event.zone,
        cause=event.cause,
        by=event.by,
        reason=event.reason,
        detail=_detail(event),
        count=event.count,
        undoes=event.undoes or None,
        can_undo=event.former is not None,
        until=None if event.until_ms is None else timestamp(event.until_ms),
    )


def _detail(event: Event) -> str:
    """Reword the details whose stored form would mislead."""
    if event.kind is EventKind.START_FAILED:
        return "its task or its start raised an error"
    if event.kind is EventKind.SHARD_PARKED:
        return shown_note(event.detail)
    return _ABORTED if event.detail == ABORTED_BY_LEADER else event.detail
