"""Keeps leases and other timeouts running when leadership changes faster than they end."""

from math import inf
from typing import Final

from coordinator.core.commands import Command, MarkSilent, Outcome
from coordinator.core.failures.decisions.poison import fleet_id, schedule_retry
from coordinator.core.model.types import Incarnation
from coordinator.core.ownership.trackers.timers_across_elections import (
    NamespaceTimers,
    Wait,
    marked_silent,
    window_timer,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SHORT_TERM_LEASES: Final = 2.0
"""A leader marks silent executors only after a term shorter than this. A stable cluster needs no
marks, and so does not need their log format."""

MARKED_MAX: Final = 2_000
"""Incarnations per command. With the longest names, they fill half a log entry."""


def resume_timers(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers, previous_term_s: float
) -> None:
    """Set a new term's timers to those that this node measured before it became the leader.

    A new term's trackers count each wait from the election. Each step below backdates one kind.
    """
    if previous_term_s < SHORT_TERM_LEASES * namespace.info.lease_bound_s:
        soft.mark_silent_at = soft.began_at + _report_s(namespace)
    _resume_leases(namespace, soft, timers)
    _resume_shortened_lease(namespace, soft, timers)
    _resume_claim_window(namespace, soft, timers)
    _resume_handoffs(namespace, soft, timers)
    _resume_reservations(namespace, soft, timers)
    _resume_parks(namespace, soft, timers)
    _resume_initial_hold(namespace, soft, timers)
    _resume_mass_failure(namespace, soft, timers)


def _resume_leases(namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers) -> None:
    """Shorten the full lease of each incarnation that earlier leaders provably did not renew."""
    now, bound_s = soft.began_at, namespace.info.lease_bound_s
    for name, record in namespace.executors.items():
        holder = (name, record.predecessor or record.incarnation)
        soft.leases.backdate(*holder, bound_s, timers.since(Wait.CLOSED, holder, now))
        if record.silence is not None:
            since = timers.since(Wait.SILENT, (name, record.silence), now) - record.silence.silent_s
            soft.leases.backdate(name, record.incarnation, bound_s, since)


def _resume_shortened_lease(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers
) -> None:
    """Continue the wait for the longer leases that an earlier policy granted."""
    version = namespace.info.policy_version
    soft.lease_shortened = (version, timers.since(Wait.SHORTENED_LEASE, version, soft.began_at))


def _resume_claim_window(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers
) -> None:
    """Continue an open window, but leave time for claims that only the previous leader received."""
    now, window = soft.began_at, namespace.info.window
    if window is not None:
        earliest = now + _report_s(namespace) - window.lease_s
        opened_at = timers.since(*window_timer(namespace, window), now)
        soft.claims.backdate(max(earliest, opened_at))


def _resume_handoffs(namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers) -> None:
    """Continue the deadline of each handoff's phase, and the last lease of each overdue shard."""
    now = soft.began_at
    soft.track_handoffs(namespace, now)
    for handoff, (phase, _) in soft.handoffs.open.items():
        soft.handoffs.backdate(
            handoff,
            phase_since=timers.since(Wait.HANDOFF, (*handoff, phase), now),
            overdue_since=timers.since(Wait.OVERDUE, handoff, now),
        )


def _resume_reservations(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers
) -> None:
    """Continue the wait for each executor whose shards are reserved for its return."""
    for name, reservation in namespace.reservations.items():
        away = (name, reservation.incarnation)
        soft.rollout.backdate_reservation(away, timers.since(Wait.RESERVATION, away, soft.began_at))


def _resume_parks(namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers) -> None:
    """Continue the wait for the retry of each automatically parked shard."""
    fleet = fleet_id(namespace)
    for key in namespace.strikes.auto_parked:
        shard = namespace.shards[key]
        parked_at = timers.since(Wait.PARK, (key, shard.epoch), soft.began_at)
        schedule_retry(soft, shard, fleet, parked_at)


def _resume_initial_hold(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers
) -> None:
    """Continue the wait for further executors before the first assignment."""
    if namespace.executors and not namespace.has_owners:
        now, rollout = soft.began_at, soft.rollout
        rollout.record_arrivals(namespace, now)
        joins = [timers.since(Wait.FIRST_ASSIGNMENT, name, now) for name in rollout.arrivals]
        rollout.backdate_joins(joins)


def _resume_mass_failure(
    namespace: NamespaceState, soft: SoftState, timers: NamespaceTimers
) -> None:
    """Continue the wait for the executors that earlier leaders marked as silent."""
    if silent := marked_silent(namespace):
        since = timers.since(Wait.SAME_SILENT, silent, soft.began_at)
        soft.mass_failure.inherit_responders(silent, len(namespace.executors), since)


def _report_s(namespace: NamespaceState) -> float:
    """How long a new leader allows for each executor's first heartbeat."""
    policy = namespace.info.policy
    return min(2.0 * policy.heartbeat_interval_s, policy.lease_ttl_s / 2)


def plan_silence_marks(namespace: NamespaceState, soft: SoftState, now: float) -> list[Command]:
    """Mark the incarnations that this leader has never renewed.

    Their renewals are blocked from the proposal on, and it is repeated until its outcome is known.
    """
    if now < soft.mark_silent_at:
        return []
    in_time = now < soft.began_at + namespace.info.lease_bound_s
    silent = [
        Incarnation(name, record.incarnation)
        for name, record in sorted(namespace.executors.items())
        if in_time
        and record.silence is None
        and (name, record.incarnation) not in soft.reports.sequences
    ]
    soft.marking = soft.marking or tuple(silent[:MARKED_MAX])
    if not soft.marking:
        soft.mark_silent_at = inf
        return []
    for named in soft.marking:
        soft.leases.close(named.executor, named.incarnation, MarkSilent)
    name, silent_s = namespace.info.name, now - soft.began_at
    return [MarkSilent(namespace=name, incarnations=soft.marking, silent_s=silent_s)]


def record_silence_marks(
    namespace: NamespaceState, soft: SoftState, outcome: Outcome | None, now: float
) -> None:
    """Unblock renewals after a known outcome. A refusal, as during an upgrade, is retried later."""
    if outcome is not None:
        for named in soft.marking:
            soft.leases.reopen(named.executor, named.incarnation, MarkSilent)
        soft.marking = ()
        soft.mark_silent_at = now + namespace.info.policy.heartbeat_interval_s / 2
