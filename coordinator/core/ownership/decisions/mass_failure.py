"""Pauses failover when so many executors miss heartbeats that the network is the likely cause.

The check runs before any lease expiry is acted on. Evicted and leaving executors are neither
counted nor protected. A restarted executor still inherits its shards, since that moves nothing.
The loss of one machine is an ordinary failure, however many executors it ran.

By default, each start of a crash loop has a new name. These rules keep such names from changing a
hold:

- After its time limit, a hold continues only for a lease after one of its executors first responds
  again, or more respond at once than before. The first to return must not get all shards.
- Executors that join during the lease below `mass_failure_ratio` do not count toward it. The latest
  names are never silent yet, and would end the protection of a partitioned fleet.

If all silent executors are on one machine and another machine responds, the leader's own network
works. The alarm clears when all respond, or after a whole lease below `mass_failure_ratio`, because
networks recover gradually. A new leader treats executors as unresponsive until it hears from them,
so an election does not clear it.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from coordinator.core.commands import (
    Command,
    EndMassFailure,
    ProceedMassFailure,
    RaiseMassFailure,
    Reason,
    Refused,
)
from coordinator.core.model.policy import MASS_FAILURE_HOLD_S, MASS_FAILURE_RATIO, Policy
from coordinator.core.model.types import Executor, Incarnation
from coordinator.core.ownership.trackers.machines import is_one_machine
from coordinator.core.ownership.trackers.mass_failure import is_mass_failure, joined_during_alarm
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.roster import is_expected
from coordinator.core.tracking.soft_state import SoftState

SHOWN_MAX = 100
"""Executors named in an alarm: enough to identify the rack or zone."""

GIVEN_UP_BYTES_MAX = 256 * 1024
"""Size limit of a proceed command: a quarter of a log entry, or 3,000 long names. The alarm is
raised again for executors that do not fit."""

_RECORD_BYTES = 32
"""The bytes that one incarnation takes in a proceed command, not counting its names."""


@dataclass(frozen=True, slots=True)
class LivenessSummary:
    """Which of the executors that should send heartbeats have stopped doing so."""

    silent: tuple[Executor, ...]
    total: int
    is_mass: bool


def plan_mass_failure(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Raise the alarm before the first expiry, and end it when enough executors respond.

    Executors do not all reconnect at once, so the remaining ones get one more lease.
    """
    soft.mass_failure.record_given_up(namespace)
    info = namespace.info
    alarm = info.mass_failure
    if alarm is None or not _has_recovered(namespace, soft, now):
        soft.mass_failure.recovered_since = None
    else:
        soft.mass_failure.recovered_since = (
            now if soft.mass_failure.recovered_since is None else soft.mass_failure.recovered_since
        )
        ends_at = _grace_end(namespace, soft, now)
        if ends_at is None or ends_at <= now:
            return [EndMassFailure(namespace=info.name, at_ms=at_ms)]
    if (alarm is not None and alarm.is_holding) or not _has_expiry(namespace, soft, now):
        return []
    liveness = summarize_liveness(namespace, soft, now)
    if not liveness.is_mass:
        return []
    return [
        RaiseMassFailure(
            namespace=info.name,
            silent=len(liveness.silent),
            total=liveness.total,
            executors=tuple(record.id for record in liveness.silent[:SHOWN_MAX]),
            at_ms=at_ms,
        )
    ]


def summarize_liveness(
    namespace: NamespaceState,
    soft: SoftState,
    now: float,
    *,
    include_unseen: bool = False,
    without: Iterable[str] = (),
) -> LivenessSummary:
    """Find the silent executors, in name order.

    `include_unseen` includes those that have not contacted this leader yet, since an outage
    may have begun before its term. The executors in `without` are not counted.
    """
    roster = soft.roster.refreshed(namespace)
    counted = roster.expected.copy()
    for name in without:
        counted.pop(name, None)
    for record in roster.given_up:
        if soft.mass_failure.is_given_up(record):
            counted.pop(record.id, None)
    unheard = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    if include_unseen:
        unheard.update(name[0] for name in roster.present if name not in soft.reports.sequences)
    silent = [counted[name] for name in sorted(unheard) if name in counted]
    policy = namespace.info.policy
    is_mass = is_mass_failure(len(silent), len(counted), policy.mass_failure_ratio)
    is_mass = is_mass and bool(namespace.shards)  # or a hold would protect nothing
    if is_mass and not _is_cautious(policy):
        live = (record.profile for name, record in counted.items() if name not in unheard)
        is_mass = not is_one_machine([record.profile for record in silent], live)
    return LivenessSummary(tuple(silent), len(counted), is_mass)


def _is_cautious(policy: Policy) -> bool:
    """Whether the policy pauses failover sooner or longer than the default does.

    Such a policy counts executors even if they share a machine.
    """
    hold_s = policy.mass_failure_hold_s
    is_longer = hold_s is None or hold_s > MASS_FAILURE_HOLD_S
    return is_longer or policy.mass_failure_ratio < MASS_FAILURE_RATIO


def is_silent(namespace: NamespaceState, soft: SoftState, record: Executor, now: float) -> bool:
    """Whether the executor has sent no heartbeat for more than half of its lease."""
    return soft.leases.is_silent(record.id, namespace.info.policy.lease_ttl_s, now)


def is_withheld(namespace: NamespaceState, soft: SoftState, record: Executor, now: float) -> bool:
    """Whether the hold protects this executor's shards from reassignment.

    One that joined during the hold and has no shards expires as usual, or a crash loop would add
    one with each start. Earlier ones without shards stay, because they count toward the alarm.
    """
    alarm = namespace.info.mass_failure
    return (
        alarm is not None
        and alarm.is_holding
        and is_expected(record)
        and (bool(namespace.owned(record.id)) or not joined_during_alarm(namespace, record))
        and not soft.mass_failure.is_given_up(record)
        and (soft.mass_failure.hold is None or record.id not in soft.mass_failure.hold.released)
        and is_silent(namespace, soft, record, now)
    )


def proceed_command(
    namespace: NamespaceState, soft: SoftState, now: float, *, by: str, reason: str, at_ms: int
) -> ProceedMassFailure | Refused:
    """Build the command that fails over the silent executors.

    Returns `Refused` if this leader is too new to know which executors are silent.
    """
    info = namespace.info
    heard_s = now - soft.began_at
    if info.mass_failure is not None and heard_s <= info.policy.lease_ttl_s / 2:
        return Refused(
            Reason.RECOVERING,
            f"the leader was elected {heard_s:.1f} s ago and cannot yet tell which executors are"
            " unresponsive; retry after half a lease",
        )
    silent = (
        summarize_liveness(namespace, soft, now).silent if info.mass_failure is not None else ()
    )
    return ProceedMassFailure(
        namespace=info.name,
        given_up=_fitting(silent),
        by=by,
        reason=reason,
        at_ms=at_ms,
    )


def _has_expiry(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether the lease of an executor that should be sending heartbeats has expired."""
    expired = soft.leases.expired(now)
    records = ((namespace.executors.get(name), incarnation) for name, incarnation in expired)
    return any(
        record is not None and record.incarnation == incarnation and is_expected(record)
        for record, incarnation in records
    )


def _grace_end(namespace: NamespaceState, soft: SoftState, now: float) -> float | None:
    """When the grace period of the still silent executors ends; None if there is none."""
    alarm = namespace.info.mass_failure
    if alarm is None or not alarm.is_holding or soft.mass_failure.recovered_since is None:
        return None
    if not summarize_liveness(namespace, soft, now, include_unseen=True).silent:
        return None
    return soft.leases.lease_end(soft.mass_failure.recovered_since, namespace.info.lease_bound_s)


def _has_recovered(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether enough executors respond, and each one cleared for failover is gone or back.

    A recovery must last with the executors that began it. A crash loop always has some names that
    are not silent yet, which could otherwise outnumber the executors behind a partition.
    """
    if soft.mass_failure.hold is not None and soft.mass_failure.hold.lacks_room:
        return False
    if any(
        soft.mass_failure.is_given_up(record)
        for record in soft.roster.refreshed(namespace).given_up
    ):
        return False
    since = soft.mass_failure.recovered_since
    later = () if since is None else soft.rollout.newcomers_after(since)
    return not summarize_liveness(namespace, soft, now, include_unseen=True, without=later).is_mass


def _fitting(silent: tuple[Executor, ...]) -> tuple[Incarnation, ...]:
    """The first executors of `silent`, as many as fit in one command."""
    total = 0
    result: list[Incarnation] = []
    for record in silent:
        total += len(record.id) + len(record.incarnation) + _RECORD_BYTES
        if total > GIVEN_UP_BYTES_MAX:
            break
        result.append(Incarnation(record.id, record.incarnation))
    return tuple(result)
