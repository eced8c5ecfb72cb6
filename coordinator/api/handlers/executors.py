"""Handlers for executors: heartbeats, assignments, acknowledgements and deregistration."""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from dataclasses import fields
from functools import partial
from itertools import chain, islice, starmap
from operator import attrgetter
from typing import Any, Final

from aiohttp import web
from msgspec import UNSET, Raw
from msgspec.structs import replace

from coordinator.api.auth.permissions import Caller
from coordinator.api.dispatch.context import AppContext, BaseContext, RequestContext
from coordinator.api.dispatch.shared import Defer, Reply, Result, SharedHandler, Wait
from coordinator.api.handlers.heartbeat_response import heartbeat_response
from coordinator.api.handlers.large_heartbeats import LargeHeartbeatReader
from coordinator.api.handlers.routing import catch_up
from coordinator.api.http.encoding import make_decoder
from coordinator.api.http.problems import ApiError, invalid, refused
from coordinator.api.http.query import boolean, check_keys, executor_id
from coordinator.api.http.sliced_decoding import SLICE_BYTES
from coordinator.api.schemas.data_plane import (
    AcksRequest,
    AssignmentRecord,
    AssignmentsResponse,
    ClaimRecord,
    CursorResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
from coordinator.core.commands import Acknowledge, EndShards, FailedStop, RecordFailedStops, Refused
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.events import EVENTS_PER_KIND_MAX
from coordinator.core.model.reports import RunningWork, TrafficReport
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorProfile,
    ExecutorStatus,
    Incarnation,
)
from coordinator.core.rules.retirement import is_kept
from coordinator.core.state.assignments import release_cause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.failures.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.tracking.heartbeat import ERROR_CAUSES, Heartbeat
from coordinator.leader.heartbeats import ConfirmedTerm
from coordinator.store.watches import DELTA

_WRONG_HOST: Final = "the token is limited to executors on other hosts"
BATCH_DELAY_S: Final = 0.02
"""How long a heartbeat waits to share a leadership confirmation: 1% of the usual interval. This
caps confirmation rounds at 50 per second."""
LARGE_FLEET: Final = 500
"""From this many executors in a namespace, the longer delay below applies."""
LARGE_BATCH_DELAY_RATIO: Final = 1 / 32
LARGE_BATCH_DELAY_MAX_S: Final = 0.064
"""A large fleet's delay is the above fraction of the heartbeat interval, up to this limit. Larger
batches are cheaper, because each batch starts with cold CPU caches. But a connection carries only
one heartbeat per delay, so with a longer one, executors that share it would lose their leases."""
FAST_SHARDS_MAX: Final = 2_500
"""The most assignments sent on the fast path, about 200 KB. A response that turns out too large for
that path is built twice."""
REJECTED_POLLS_PER_S: Final = 250
"""The intended rate of all polls while assignments are withheld. Each takes the ordinary path and
ends at the leader, so a large fleet that retried every second would delay its own heartbeats."""
ACKS_PER_ENTRY: Final = 1_000
"""The most claims of each kind in one log entry. A request has room for 40,000."""
WORK_CHARS_MAX: Final = 128
LABEL_NAME_BYTES_MAX = 128
LABEL_VALUE_BYTES_MAX = 1024
CAPACITY_MIN = 1e-9
"""Smaller capacities are raised to this. At the maximum load, their squared utilization would
overflow and break every query about the namespace."""


@SharedHandler
def heartbeat(ctx: BaseContext) -> Result:
    """Renew an executor's lease and record its load.

    The body is decoded only now, after the leadership confirmation. Bodies decoded before the wait
    would evict each other from the CPU cache.
    """
    app, name, confirmed = ctx.app, ctx.namespace_name, ctx.confirmed
    if confirmed is None:
        raise TypeError("the heartbeat route must require the leader")
    if len(ctx.payload) > SLICE_BYTES:
        return Defer(partial(_large_heartbeat, confirmed))
    heartbeats = app.leader.heartbeats
    may_have_list = b"shards" in ctx.payload  # both JSON and MessagePack spell out field names
    if may_have_list and heartbeats.can_skip_list(
        name, ctx.path["executor"], ctx.received_at, confirmed
    ):
        response = _renew_without_list(
            ctx, _decode_without_list(ctx.headers, ctx.payload), confirmed
        )
        if response is not None:
            return Reply(response)
    return _renew(ctx, ctx.decode_body(), confirmed)


async def _large_heartbeat(
    confirmed: ConfirmedTerm, ctx: RequestContext[Any]
) -> web.Response | None:
    """Like `heartbeat`, but other work runs while the body is decoded."""
    heartbeats, name = ctx.app.leader.heartbeats, ctx.namespace_name
    if heartbeats.can_skip_list(name, ctx.executor, ctx.received_at, confirmed):
        body = await LargeHeartbeatReader(ctx).read(_UndecodedShards)
        can_still_skip = not heartbeats.is_recovering(name, ctx.received_at)
        if can_still_skip and (response := _renew_without_list(ctx, body, confirmed)):
            return ctx.respond(response)
    result = _renew(ctx, await LargeHeartbeatReader(ctx).read(HeartbeatRequest), confirmed)
    return ctx.respond(result.record) if isinstance(result, Reply) else await result.run(ctx)


def _renew(ctx: BaseContext, body: HeartbeatRequest, confirmed: ConfirmedTerm) -> Reply | Defer:
    app, name = ctx.app, ctx.path["namespace"]
    report = _authorized_heartbeat(ctx, body)
    if body.failing:
        fences = ((key, f.fence_epoch, "") for key, f in body.failing.items() if f.fence_epoch)
        app.leader.shard_reports.record_fences(name, fences)
    result = app.leader.heartbeats.try_heartbeat(name, report, confirmed)
    if result is None:
        return Defer(partial(_commit_heartbeat, report, confirmed))
    return Reply(heartbeat_response(app.cluster_id, report, result))


class _UndecodedShards(HeartbeatRequest, frozen=True, kw_only=True):
    """A heartbeat whose shard list, which takes most of the time to decode, stays encoded."""

    shards: Raw = Raw(b"")  # type: ignore[assignment]


_decode_without_list: Final = make_decoder(
    _UndecodedShards, has_msgpack=True, is_optional=False, unique_keys=False
)


def _renew_without_list(
    ctx: BaseContext, body: HeartbeatRequest, confirmed: ConfirmedTerm
) -> HeartbeatResponse | None:
    """Renew a lease cheaply. Return None if the heartbeat needs the usual handling."""
    if not body.shards or body.joining:
        return None
    report = _authorized_heartbeat(ctx, replace(body, shards=None))
    report.is_list_unread = True
    result = ctx.app.leader.heartbeats.try_heartbeat(ctx.namespace_name, report, confirmed)
    return None if result is None else heartbeat_response(ctx.app.cluster_id, report, result)


async def _commit_heartbeat(
    report: Heartbeat, confirmed: ConfirmedTerm, ctx: RequestContext[Any]
) -> web.Response:
    """Commit the join, profile change or claims in a heartbeat, or raise its rejection."""
    result = await ctx.app.leader.heartbeats.heartbeat(ctx.namespace_name, report, confirmed)
    if isinstance(result, Refused):
        raise refused(result)
    return ctx.respond(heartbeat_response(ctx.app.cluster_id, report, result))


def batch_delay_s(app: AppContext, path: Mapping[str, str]) -> float | None:
    """Return how long a heartbeat may wait to share a leadership confirmation.

    Returns None for an unknown executor. Its join needs the ordinary path, so trying the fast path
    would cost a second confirmation.
    """
    state = app.store.state.namespaces.get(path["namespace"])
    if state is None or path["executor"] not in state.executors:
        return None
    if len(state.executors) < LARGE_FLEET:
        return BATCH_DELAY_S
    interval_s = state.info.policy.heartbeat_interval_s
    return min(LARGE_BATCH_DELAY_RATIO * interval_s, LARGE_BATCH_DELAY_MAX_S)


def _authorized_heartbeat(ctx: BaseContext, body: HeartbeatRequest) -> Heartbeat:
    """Check a body against the caller's token, and convert it."""
    app, caller, executor = ctx.app, ctx.caller, ctx.path["executor"]
    state = app.store.state.namespaces.get(ctx.path["namespace"])
    record = None if state is None else state.executors.get(executor)
    if record is None:
        executor_id(executor)
    elif record.incarnation == body.incarnation:
        body = _with_location(body, record.profile)
    capacity = 1.0 if body.capacity is UNSET else body.capacity
    if capacity > caller.capacity_max:
        raise ApiError(
            "forbidden", f"the token is limited to a capacity of {caller.capacity_max:g}"
        )
    if caller.hosts:
        _check_token_hosts(caller, state, executor, body.host)
    if body.shards:
        check_keys("shards", body.shards)
    if body.last_held:
        check_keys("last_held", body.last_held)
    # CPython passes more than 15 keywords through a dict, which takes twice as long as this.
    report = Heartbeat(
        executor=executor,
        incarnation=body.incarnation,
        sequence=body.sequence,
        joining=body.joining,
        profile=_profile(body, capacity, None if record is None else record.profile),
        shards=body.shards,
        received_at=ctx.received_at,
        at_ms=app.clock.wall_ms(),
    )
    _copy_optional_fields(body, report)
    return report


def _with_location(body: HeartbeatRequest, registered: ExecutorProfile) -> HeartbeatRequest:
    """Keep a host or zone that the body omits. Its drain would otherwise miss the executor."""
    if body.host == registered.host and body.zone == registered.zone:
        return body
    return replace(body, host=body.host or registered.host, zone=body.zone or registered.zone)


def _copy_optional_fields(body: HeartbeatRequest, report: Heartbeat) -> None:
    report.failing = body.failing
    report.stopping = body.stopping
    report.busy = body.busy
    report.interrupted = body.interrupted
    report.runs_tasks = body.runs_tasks
    report.jobs = body.jobs
    report.wants_probe = body.wants_probe
    report.job_ages = body.job_ages
    report.child_errors = body.child_errors
    report.memory = body.memory
    report.key_list = body.key_list
    report.declares_capacity = body.capacity is not UNSET
    report.process = body.process
    report.predecessor_dead = body.predecessor_dead
    report.last_held = body.last_held
    report.lease_s = body.lease_ttl_s or 0.0
    if body.starting and body.shards:
        report.starting = body.shards.keys() & body.starting
    if body.connected and body.shards:
        report.connected = body.shards.keys() & body.connected
    if body.waiting:
        report.waiting = {key: _work(work) for key, work in body.waiting.items()}
    if body.other_work is not None:
        report.other_work = _work(body.other_work)
    if body.traffic is not None:
        report.traffic = _traffic(body.traffic)
    if body.warning:
        report.warning = one_line(body.warning, ERROR_CHARS_MAX)
    if body.notice:
        report.notice = one_line(body.notice, ERROR_CHARS_MAX)


def _work(work: RunningWork) -> RunningWork:
    return replace(work, what=one_line(work.what, WORK_CHARS_MAX))


def _traffic(report: TrafficReport) -> TrafficReport:
    errors: dict[str, int] = {}
    for given, count in report.errors.items():
        cause = given if given in ERROR_CAUSES else "other"
        errors[cause] = errors.get(cause, 0) + count
    return replace(report, errors=errors, store_error=one_line(report.store_error, ERROR_CHARS_MAX))


def _check_token_hosts(
    caller: Caller, state: NamespaceState | None, executor: str, host: str
) -> None:
    """The limit covers both the reported host and the one that the executor is registered on."""
    hosts = caller.hosts
    old_host = None if state is None else _host_of(state, executor)
    if not hosts.admits(host) or (old_host is not None and not hosts.admits(old_host)):
        raise ApiError("forbidden", _WRONG_HOST)


def _host_of(namespace: NamespaceState, executor: str) -> str | None:
    """Return the host of an executor that is registered or restarting."""
    record, reservation = namespace.executors.get(executor), namespace.reservations.get(executor)
    if record is not None:
        return record.profile.host
    return None if reservation is None else reservation.host


def check_host_scope(
    caller: Caller, namespace: NamespaceState, executor: str, incarnation: str
) -> None:
    """Enforce the token's host limit.

    A closed incarnation is exempt: the caller only has to know its id.
    """
    hosts = caller.hosts
    if not hosts or (executor, incarnation) in namespace.closed:
        return
    record = namespace.executors.get(executor)
    if record is None or not hosts.admits(record.profile.host):
        raise ApiError("forbidden", _WRONG_HOST)


_PROFILE_FIELDS: Final = [field.name for field in fields(ExecutorProfile)]
_profile_values: Final = attrgetter(*_PROFILE_FIELDS)


def _profile(
    body: HeartbeatRequest, capacity: float, registered: ExecutorProfile | None
) -> ExecutorProfile:
    """Return the body's profile. It rarely changes, and is faster to compare than to create."""
    # This field is ignored unless the executor is leaving. Rejecting the heartbeat instead would
    # cost the lease.
    back_within_s = 0.0
    if body.back_within_s and body.status is ExecutorStatus.LEAVING:
        back_within_s = body.back_within_s
    values: tuple[Any, ...] = (  # in the order of `_PROFILE_FIELDS`
        body.host,
        body.address,
        body.zone,
        max(capacity, CAPACITY_MIN),
        body.version,
        tuple(sorted(body.labels.items())) if body.labels else (),
        body.status,
        back_within_s,
        body.max_shards,
        body.max_memory,
    )
    if registered is not None and values == _profile_values(registered):
        return registered
    for name, value in body.labels.items():
        if len(name.encode()) > LABEL_NAME_BYTES_MAX:
            raise invalid("labels", f"a name has more than {LABEL_NAME_BYTES_MAX} bytes")
        if len(value.encode()) > LABEL_VALUE_BYTES_MAX:
            raise invalid(f"labels.{name}", f"has more than {LABEL_VALUE_BYTES_MAX} bytes")
    return ExecutorProfile(**dict(zip(_PROFILE_FIELDS, values, strict=True)))


@SharedHandler
def assignments(ctx: BaseContext) -> Result:
    """Return an incarnation's assignments. Given a cursor, wait until they change."""
    executor, incarnation = ctx.executor, _incarnation(ctx)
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
    """Return the assignments for reading in slices. Later commits do not affect the result."""
    rows = namespace.iter_assignments(executor, incarnation, keys)
    causes = {s.key: cause for s in namespace.outgoing(executor) if (cause := release_cause(s))}
    if not causes:
        return starmap(AssignmentRecord, rows)
    return (
        AssignmentRecord(key, epoch, state, causes.get(key, UNSET)) for key, epoch, state in rows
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
    """Deltas are requested in a header, because release 0.1.0 rejects unknown query parameters."""
    return "delta" in map(str.strip, headers.get("Prefer", "").lower().split(","))


async def _send_many_assignments(
    seen: int | None, size: int, ctx: RequestContext[Any]
) -> web.Response | None:
    """Wait for the budget, and then build the response in slices from the state at that time."""
    namespace, cluster_id, pacer = ctx.namespace, ctx.app.cluster_id, ctx.app.polls.pacer
    await pacer.wait("assignments", min(size, FAST_SHARDS_MAX))
    if ctx.ready_namespace() is not namespace or ctx.app.cluster_id != cluster_id:
        return None
    _check_incarnation(namespace, ctx.executor, _incarnation(ctx))
    keys = _changed_keys(ctx, namespace, seen)
    cursor, headers = ctx.app.cursor_of(namespace), ctx.freshness(namespace)
    rows = _assignment_records(namespace, ctx.executor, _incarnation(ctx), keys)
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


def _incarnation(ctx: BaseContext) -> str:
    incarnation = ctx.query.get("incarnation")
    if not incarnation:
        raise invalid("incarnation", "is missing")
    return incarnation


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
    reports, name = ctx.app.leader.shard_reports, ctx.namespace_name
    for failures in (body.failed, body.failed_stops):
        reports.record_fences(name, ((f.key, f.fence_epoch, f.error) for f in failures))
    # First, so that whoever sees a release also sees its failure.
    are_recorded = await _record_failed_stops(ctx)
    ends_shards = bool(body.idle or body.finished)
    if body.released or body.prepared or body.failed or not (ends_shards or body.failed_stops):
        for batch in _batches(body.released, body.prepared, body.failed):
            await _acknowledge(ctx, batch)
    kept: list[str] = []
    for batch in _batches(body.finished, body.idle):
        kept += await _end_shards(ctx, body.finished[batch], is_idle=False)
        kept += await _end_idle_shards(ctx, body.idle[batch])
    cursor = ctx.cursor_of(ctx.namespace)
    return ctx.respond(
        CursorResponse(
            cursor=cursor,
            kept=kept if ends_shards else UNSET,
            repeat_failed_stops=UNSET if are_recorded else True,
        )
    )


def _batches(*lists: Collection[object]) -> Iterator[slice]:
    """Yield the slices that cover the longest list, and at least one."""
    for start in range(0, max(1, *map(len, lists)), ACKS_PER_ENTRY):
        yield slice(start, start + ACKS_PER_ENTRY)


async def _acknowledge(ctx: RequestContext[AcksRequest], batch: slice) -> None:
    body, name = ctx.body, ctx.namespace_name
    if failed := body.failed[batch]:
        errors = ((f.key, f.epoch, f.error) for f in failed)
        ctx.app.leader.shard_reports.record_start_errors(name, ctx.executor, errors)
    command = Acknowledge(
        namespace=name,
        executor=ctx.executor,
        incarnation=body.incarnation,
        released=tuple(Claim(claim.key, claim.epoch) for claim in body.released[batch]),
        prepared=tuple(Claim(claim.key, claim.epoch) for claim in body.prepared[batch]),
        failed=tuple(Claim(claim.key, claim.epoch) for claim in failed),
        at_ms=ctx.app.clock.wall_ms(),
    )
    outcome = await ctx.app.store.execute(command)
    if isinstance(outcome, Refused):
        raise refused(outcome)


async def _record_failed_stops(ctx: RequestContext[AcksRequest]) -> bool:
    are_recorded = True
    stops = [FailedStop(s.key, s.epoch, s.cause, s.error) for s in ctx.body.failed_stops]
    for at in range(0, len(stops), EVENTS_PER_KIND_MAX):  # a merged event would not name the shards
        are_recorded &= await ctx.app.leader.shard_reports.record_failed_stops(
            RecordFailedStops(
                namespace=ctx.namespace_name,
                executor=ctx.executor,
                stops=tuple(stops[at : at + EVENTS_PER_KIND_MAX]),
                at_ms=ctx.app.clock.wall_ms(),
            ),
            is_repeat=ctx.body.is_repeat,
        )
    return are_recorded


async def _end_idle_shards(
    ctx: RequestContext[AcksRequest], claims: list[ClaimRecord]
) -> list[str]:
    namespace = ctx.namespace
    if namespace.info.policy.idle_shard_ttl_s is not None:
        return await _end_shards(ctx, claims, is_idle=True)
    # The executor has its own timeout. The rule for idle shards needs the policy's, so the
    # temporary ones end as finished.
    temporary = [claim for claim in claims if claim.key in namespace.temporary]
    declared = [claim.key for claim in claims if claim.key not in namespace.temporary]
    return declared + await _end_shards(ctx, temporary, is_idle=False)


async def _end_shards(
    ctx: RequestContext[AcksRequest], claims: list[ClaimRecord], *, is_idle: bool
) -> list[str]:
    """Begin to retire shards, and return the keys of those that are exempt."""
    if not claims:
        return []
    command = EndShards(
        namespace=ctx.namespace_name,
        executor=ctx.executor,
        incarnation=ctx.body.incarnation,
        claims=tuple(Claim(claim.key, claim.epoch) for claim in claims),
        is_idle=is_idle,
        at_ms=ctx.app.clock.wall_ms(),
    )
    outcome = await ctx.app.leader.shard_reports.end_shards(command)
    if isinstance(outcome, Refused):
        raise refused(outcome)
    namespace = ctx.namespace
    return [claim.key for claim in claims if is_kept(namespace, claim.key, is_idle=is_idle)]


async def deregister(ctx: RequestContext[None]) -> web.Response:
    """Remove an executor that has stopped all its shards, or whose process has exited."""
    executor, incarnation = ctx.executor, _incarnation(ctx)
    namespace = ctx.namespace
    check_host_scope(ctx.caller, namespace, executor, incarnation)
    if boolean(ctx.query, "exited"):
        exited = Incarnation(executor, incarnation)
        if await ctx.app.leader.departures.report_exit(namespace.info.name, exited):
            return ctx.respond(CursorResponse(cursor=ctx.cursor_of(namespace)), 202)
    elif namespace.closed.get((executor, incarnation)) is not CloseCause.LEFT:
        outcome = await ctx.app.leader.departures.leave(namespace.info.name, executor, incarnation)
        if isinstance(outcome, Refused):
            raise refused(outcome)
    return web.Response(status=204)
