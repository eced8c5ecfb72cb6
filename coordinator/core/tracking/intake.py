"""Validates a heartbeat, renews its lease, and passes its contents to the trackers."""

from typing import Final

from coordinator.core.commands import Reason, Refused
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.drained import JOB, TASK
from coordinator.core.model.types import CloseCause
from coordinator.core.ownership.trackers.claims import epoch_error, is_claim
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import record_utilisation
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction, Verdict
from coordinator.core.tracking.soft_state import SoftState

LISTED_PER_S_MAX: Final = 100_000
"""If heartbeats can list more shards per second, reading them all would slow bulk work down."""


def is_very_large(namespace: NamespaceState) -> bool:
    """Whether the namespace is too large for the leader to read every shard list."""
    return len(namespace.shards) > LISTED_PER_S_MAX * namespace.info.policy.heartbeat_interval_s


def can_list_wait(namespace: NamespaceState, soft: SoftState, executor: str, now: float) -> bool:
    """Whether the executor's last list is recent, and no failure or move depends on the next."""
    return (
        soft.reports.is_recent(namespace, executor, now)
        and executor not in soft.tasks.executors
        and executor not in soft.starts.by_executor()
    )


def validate_heartbeat(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> Verdict:
    """Whether a heartbeat can be acknowledged, and if not, what must happen first."""
    body = heartbeat.body
    record = namespace.executors.get(heartbeat.executor)
    name = (heartbeat.executor, body.incarnation)
    over = namespace.closed.get(name)
    if over is not None:
        return incarnation_closed(heartbeat.executor, body.incarnation, over)
    error = epoch_error(namespace, heartbeat)
    if error is not None:
        return error
    if record is not None and record.evicted and record.ending and namespace.info.standby_epoch:
        return RequiredAction.WAIT  # a restore is removing the record, after which it can claim
    if record is None or record.incarnation != body.incarnation:
        return _validate_unknown(namespace, soft, heartbeat)
    if record.evicted:
        return incarnation_closed(heartbeat.executor, body.incarnation, CloseCause.EVICTED)
    if soft.leases.is_closing(heartbeat.executor, body.incarnation):
        return RequiredAction.WAIT
    seen = soft.reports.sequences.get(name)
    if seen is not None and body.sequence < seen:
        return Refused(Reason.STALE_SEQUENCE, f"sequence {body.sequence} after {seen} was seen")
    window = namespace.info.window
    omits_list = body.shards is None and not body.joining
    if window and omits_list and (window.needs_seal or soft.reports.lacks_shard_list(heartbeat)):
        return Refused(
            Reason.RECOVERING, "namespace is recovering; include `shards` in the heartbeat"
        )
    has_changed = record.profile is not heartbeat.profile and record.profile != heartbeat.profile
    if has_changed or record.silence is not None:
        return RequiredAction.UPDATE
    return soft.claims.required_action(namespace, heartbeat)


def _validate_unknown(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> Verdict:
    earlier = soft.arrival.earlier_lease(namespace, heartbeat)
    if heartbeat.received_at < soft.leases.lease_end(*earlier):
        return Refused(
            Reason.RECOVERING,
            "executors can join once the leases of their previous cluster have expired; retry",
        )
    if heartbeat.body.joining or is_claim(namespace, heartbeat):
        return RequiredAction.JOIN
    return Refused(
        Reason.INCARNATION_CLOSED,
        f"unknown incarnation {heartbeat.body.incarnation!r} of executor {heartbeat.executor!r}:"
        ' send "joining": true in the first heartbeat',
        cause=CloseCause.EXPIRED,
    )


def record_heartbeat(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> bool:
    """Renew the lease and record the report. Return False if renewal is blocked."""
    body = heartbeat.body
    name, ttl_s = heartbeat.executor, namespace.info.policy.lease_ttl_s
    if not soft.leases.renew(name, body.incarnation, ttl_s, heartbeat.received_at):
        return False
    soft.arrival.observe(namespace, heartbeat.received_at)
    if namespace.info.window is not None:
        soft.claims.record_report(namespace, heartbeat)
    if body.shards is not None:
        _record_starts(namespace, soft, heartbeat)
        _record_tasks(namespace, soft, heartbeat)
    elif name not in soft.reports.listing and not heartbeat.is_list_unread:
        _record_starts(namespace, soft, heartbeat)  # no list will ever confirm them
    if body.jobs:
        soft.job_failures.record(namespace, heartbeat)
    soft.jobs.record_reports(heartbeat)
    soft.reports.record(namespace, heartbeat)
    record_utilisation(namespace, soft, heartbeat)
    soft.work.record(namespace, heartbeat)
    soft.traffic.record(namespace, heartbeat)
    if soft.ports.doubts:
        soft.ports.record(namespace, heartbeat)
    soft.requests.record(heartbeat)
    soft.health_checks.record(heartbeat)
    if namespace.drain_targets or namespace.failure_marks:
        _record_drained(namespace, soft, heartbeat)
    else:
        soft.drained.ran_after.clear()
    soft.key_lists.record(namespace, heartbeat)
    for key in body.key_list.updated if body.key_list else ():
        soft.forgive(key, heartbeat.received_at)
    soft.stats.interrupted_total += body.interrupted
    if body.memory:
        soft.limits.record_memory(namespace, name, body.memory)
    return True


def _record_starts(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> None:
    soft.unstarted.record(namespace, heartbeat)
    if heartbeat.executor not in soft.reports.keys:
        soft.starts.adopt(namespace, heartbeat)
    started = soft.starts.confirm(heartbeat)
    for pace in (soft.balancer.pace, soft.drain_pace):
        if pace is not None:
            pace.record_heartbeat(heartbeat, started)
    soft.failures.record_started(soft.unstarted.started_epoch(heartbeat.executor))


def _record_drained(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> None:
    name = heartbeat.executor
    soft.drained.record_starts(heartbeat)
    if soft.fails_as_a_whole(name):
        soft.drained.record_failures(name, namespace.owned(name), TASK)
    elif heartbeat.body.failing:
        soft.drained.record_failures(name, soft.tasks.down(namespace, name), TASK)
        soft.drained.record_failures(name, soft.tasks.scheduled.get(name, ()), JOB)


def _record_tasks(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> None:
    body = heartbeat.body
    name = heartbeat.executor
    if body.failing is None or name not in soft.unstarted:
        return
    started = len(namespace.owned(name)) - soft.unstarted.count(namespace, name)
    soft.tasks.record(namespace, heartbeat, started)
    scheduled = soft.tasks.scheduled.get(name, {})
    if body.runs_tasks and not body.jobs:
        soft.job_failures.record_unnamed(namespace, heartbeat, scheduled, started)
    if not body.failing:
        return
    for key, series in (soft.tasks.down(namespace, name) | scheduled).items():
        at_ms = heartbeat.at_ms - round(1000 * (heartbeat.received_at - series.last_at))
        soft.errors.record(key, heartbeat.executor, body.failing[key].error, max(0, at_ms))
