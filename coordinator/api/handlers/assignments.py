"""The handler for an executor's poll of its assignments."""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import chain, islice, starmap
from typing import Any, Final

from aiohttp import web
from msgspec import UNSET

from coordinator.api.dispatch.context import AppContext, BaseContext, RequestContext
from coordinator.api.dispatch.shared import Defer, Reply, Result, SharedHandler, Wait
from coordinator.api.handlers.executor_access import (
    check_host_scope,
    incarnation_of,
)
from coordinator.api.handlers.routing import catch_up
from coordinator.api.http.problems import ApiError, refused
from coordinator.api.schemas.data_plane import (
    AssignmentRecord,
    AssignmentsResponse,
)
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.state.assignments import release_cause
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.watches import DELTA

FAST_SHARDS_MAX: Final = 2_500
"""The most assignments sent on the fast path, about 200 KB. A response that turns out too large for
that path is built twice."""
REJECTED_POLLS_PER_S: Final = 250
"""The intended rate of all polls while assignments are withheld. Each takes the ordinary path and
ends at the leader, so a large fleet that retried every second would delay its own heartbeats."""


@SharedHandler
def assignments(ctx: BaseContext) -> Result:
    """Return an incarnation's assignments. Given a cursor, wait until they change."""
    executor, incarnation = ctx.executor, incarnation_of(ctx)
    namespace = ctx.ready_namespace(partial(_poll_retry_s, ctx.app))
    check_host_scope(ctx.caller, namespace, executor, incarnation)
    cursor = ctx.cursor
    seen: int | None = None
    if cursor is not None and cursor.cluster_id == ctx.app.cluster_id:
        seen = cursor.revision
        if seen > namespace.revision:
            return catch_up(cursor)
    _check_incarnation(namespace, executor, incarnation)
    if ctx.app.leader.restart_checks.withholds_assignments(namespace.info.name):
        raise ApiError(
            "recovering",
            "assignments resume one lease after a restart of all nodes; keep running your shards",
            retry_after_s=_poll_retry_s(ctx.app, namespace.info.lease_bound_s),
        )
    if seen is not None and namespace.assignments_revision(executor) <= seen:
        topic = (namespace.info.name, executor + DELTA if _prefers_delta(ctx.headers) else executor)
        return Wait(topic, seen, ctx.wait_s, namespace)
    keys = _changed_keys(ctx, namespace, seen)
    rows = len(namespace.owned(executor) if keys is None else keys)
    if rows > FAST_SHARDS_MAX or not ctx.app.polls.pacer.take(rows):
        return Defer(partial(_send_many_assignments, seen, rows))
    records = [*_assignment_records(namespace, executor, incarnation, keys)]
    return Reply(
        _assignments_response(ctx.app.cursor_of(namespace), namespace, records, keys), namespace
    )


def _changed_keys(
    ctx: BaseContext, namespace: NamespaceState, seen: int | None
) -> Collection[str] | None:
    """Return the keys for a delta, or None if the response must have the full set."""
    if seen is None or not _prefers_delta(ctx.headers):
        return None
    changes = namespace.assignment_log.since(ctx.executor, seen)
    return None if changes is None else dict.fromkeys(chain.from_iterable(changes))


def _assignment_records(
    namespace: NamespaceState, executor: str, incarnation: str, keys: Collection[str] | None
) -> Iterator[AssignmentRecord]:
    """Return the assignments for reading in slices. Later commits add or move none."""
    rows = namespace.iter_assignments(executor, incarnation, keys)
    causes = {s.key: cause for s in namespace.outgoing(executor) if (cause := release_cause(s))}
    if not (causes or namespace.clean_stops.epochs):
        return starmap(AssignmentRecord, rows)
    follows_clean_stop = namespace.clean_stops.precedes
    return (
        AssignmentRecord(
            key,
            epoch,
            state,
            causes.get(key, UNSET),
            (state == "run" and follows_clean_stop(key, epoch)) or UNSET,
        )
        for key, epoch, state in rows
    )


def _poll_retry_s(app: AppContext, lease_s: float) -> float:
    """Return the retry delay for a poll that is rejected for about `lease_s`."""
    waiting = sum(
        len(namespace.executors)
        for name, namespace in app.store.state.namespaces.items()
        if namespace.info.window is not None
        or app.leader.restart_checks.withholds_assignments(name)
    )
    return max(min(1.0, lease_s / 4), min(waiting / REJECTED_POLLS_PER_S, lease_s / 2))


def _prefers_delta(headers: Mapping[str, str]) -> bool:
    """Deltas are requested in a header."""
    return "delta" in map(str.strip, headers.get("Prefer", "").lower().split(","))


async def _send_many_assignments(
    seen: int | None, size: int, ctx: RequestContext[Any]
) -> web.Response | None:
    """Wait for the budget, and then build the response in slices from the state at that time."""
    namespace, cluster_id, pacer = ctx.namespace, ctx.app.cluster_id, ctx.app.polls.pacer
    await pacer.wait("assignments", min(size, FAST_SHARDS_MAX))
    if ctx.ready_namespace() is not namespace or ctx.app.cluster_id != cluster_id:
        return None
    _check_incarnation(namespace, ctx.executor, incarnation_of(ctx))
    keys = _changed_keys(ctx, namespace, seen)
    cursor, headers = ctx.app.cursor_of(namespace), ctx.freshness(namespace)
    rows = _assignment_records(namespace, ctx.executor, incarnation_of(ctx), keys)
    records = [*islice(rows, FAST_SHARDS_MAX)]
    for row in rows:
        await asyncio.sleep(0)
        await pacer.wait("assignments", FAST_SHARDS_MAX)
        records += (row, *islice(rows, FAST_SHARDS_MAX - 1))
    return ctx.respond(_assignments_response(cursor, namespace, records, keys), headers=headers)


def _assignments_response(
    cursor: str,
    namespace: NamespaceState,
    records: list[AssignmentRecord],
    keys: Collection[str] | None,
) -> AssignmentsResponse:
    """Build a delta for the changed `keys`, or the full set if they are None."""
    return AssignmentsResponse(
        cursor=cursor,
        lease_ttl_s=namespace.info.policy.lease_ttl_s,
        assignments=records,
        removed=UNSET if keys is None else sorted({*keys} - {record.key for record in records}),
    )


def _check_incarnation(namespace: NamespaceState, executor: str, incarnation: str) -> None:
    """Raise an error if the incarnation is closed or unknown."""
    cause = namespace.closed.get((executor, incarnation))
    if cause is not None:
        raise refused(incarnation_closed(executor, incarnation, cause))
    record = namespace.executors.get(executor)
    if record is None or record.incarnation != incarnation:
        # A follower may be lagging, so the pipeline retries this on the leader.
        raise ApiError(
            "executor_not_found", f"no incarnation {incarnation[:64]!r} of executor {executor!r}"
        )
