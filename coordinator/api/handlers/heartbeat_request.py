"""Checks a heartbeat's body, and converts it for the leader."""

from dataclasses import fields
from operator import attrgetter
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from coordinator.api.dispatch.context import BaseContext
from coordinator.api.handlers.executor_access import check_token_hosts
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import check_keys, executor_id
from coordinator.core.failures.trackers.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.model.reports import (
    HealthReport,
    HeartbeatRequest,
    MessagesReport,
    RunningWork,
    StuckReport,
    TrafficReport,
)
from coordinator.core.model.types import (
    ExecutorProfile,
    ExecutorStatus,
)
from coordinator.core.tracking.heartbeat import ERROR_CAUSES, Heartbeat

WORK_CHARS_MAX: Final = 128
LABEL_NAME_BYTES_MAX = 128
LABEL_VALUE_BYTES_MAX = 1024
CAPACITY_MIN = 1e-9
"""Smaller capacities are raised to this. At the maximum load, their squared utilization would
overflow and break every query about the namespace."""


def authorized_heartbeat(ctx: BaseContext, body: HeartbeatRequest) -> Heartbeat:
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
        check_token_hosts(caller, state, executor, body.host)
    if body.shards:
        check_keys("shards", body.shards)
    if body.last_held:
        check_keys("last_held", body.last_held)
    report = Heartbeat(
        executor=executor,
        body=_cleaned(body),
        profile=_profile(body, capacity, None if record is None else record.profile),
        received_at=ctx.received_at,
        at_ms=app.clock.wall_ms(),
    )
    if body.starting and body.shards:
        report.starting = body.shards.keys() & body.starting
    if body.connected and body.shards:
        report.connected = body.shards.keys() & body.connected
    return report


def _with_location(body: HeartbeatRequest, registered: ExecutorProfile) -> HeartbeatRequest:
    """Keep a host or zone that the body omits. Its drain would otherwise miss the executor."""
    if body.host == registered.host and body.zone == registered.zone:
        return body
    return replace(body, host=body.host or registered.host, zone=body.zone or registered.zone)


def _cleaned(body: HeartbeatRequest) -> HeartbeatRequest:
    """Bound the texts and causes that the leader keeps and shows."""
    changes: dict[str, object] = {}
    if body.waiting:
        changes["waiting"] = {key: _work(work) for key, work in body.waiting.items()}
    if body.other_work is not None:
        changes["other_work"] = _work(body.other_work)
    if body.traffic is not None:
        changes["traffic"] = _traffic(body.traffic)
    if body.health is not None:
        changes["health"] = _health(body.health)
    if (messages := body.messages) is not None:
        changes["messages"] = MessagesReport(_stuck(messages.overdue), _stuck(messages.dead))
    if body.warning:
        changes["warning"] = one_line(body.warning, ERROR_CHARS_MAX)
    if body.notice:
        changes["notice"] = one_line(body.notice, ERROR_CHARS_MAX)
    return replace(body, **changes) if changes else body


def _work(work: RunningWork) -> RunningWork:
    return replace(work, what=one_line(work.what, WORK_CHARS_MAX))


def _stuck(report: StuckReport) -> StuckReport:
    return replace(report, oldest=one_line(report.oldest, ERROR_CHARS_MAX))


def _health(report: HealthReport) -> HealthReport:
    if report.failing_s is None:
        return report
    return replace(report, error=one_line(report.error, ERROR_CHARS_MAX) or "no error was reported")


def _traffic(report: TrafficReport) -> TrafficReport:
    errors: dict[str, int] = {}
    for given, count in report.errors.items():
        cause = given if given in ERROR_CAUSES else "other"
        errors[cause] = errors.get(cause, 0) + count
    return replace(report, errors=errors, store_error=one_line(report.store_error, ERROR_CHARS_MAX))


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
        body.call_address,
    )
    if registered is not None and values == _profile_values(registered):
        return registered
    for name, value in body.labels.items():
        if len(name.encode()) > LABEL_NAME_BYTES_MAX:
            raise invalid("labels", f"a name has more than {LABEL_NAME_BYTES_MAX} bytes")
        if len(value.encode()) > LABEL_VALUE_BYTES_MAX:
            raise invalid(f"labels.{name}", f"has more than {LABEL_VALUE_BYTES_MAX} bytes")
    return ExecutorProfile(**dict(zip(_PROFILE_FIELDS, values, strict=True)))
