"""Rules for executors that join, restart and leave.

A new incarnation immediately stops the lease renewals of the previous one, but receives its shards
only when the previous one can no longer act.
"""

from dataclasses import replace
from typing import Final

from coordinator.core.commands import (
    Applied,
    CloseIncarnation,
    ContinueRemoval,
    EvictExecutor,
    InheritShards,
    JoinExecutor,
    MarkSilent,
    Outcome,
    Reason,
    Refused,
    UpdateExecutor,
)
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    CloseCause,
    Executor,
    ExecutorStatus,
    PendingRemoval,
    Silence,
)
from coordinator.core.rules import reservations
from coordinator.core.rules.removal import continue_batch, transfer_to_successor, vacate
from coordinator.core.state.claims import effective_epoch, epoch_ceiling
from coordinator.core.state.transaction import Transaction

EXECUTORS_MAX = 10_000
"""Executors per namespace: ten times the fleet size that the planner is benchmarked with."""


def join(txn: Transaction, command: JoinExecutor) -> Outcome:
    """Register an incarnation, superseding any previous one."""
    close_cause = txn.base.closed.get((command.executor, command.incarnation))
    if close_cause is not None:
        return incarnation_closed(command.executor, command.incarnation, close_cause)
    record = txn.executor(command.executor)
    if record is not None and record.predecessor == command.incarnation:
        # The bounded `closed` table may already have dropped the predecessor.
        return incarnation_closed(command.executor, command.incarnation, CloseCause.SUPERSEDED)
    if command.claimed is not None and not _may_claim(txn, record, command):
        # An old journal may name an earlier incarnation. `EXPIRED` lets the claimant rejoin.
        window = txn.base.info.window
        is_superseded = window is not None and not window.needs_seal
        cause = CloseCause.SUPERSEDED if is_superseded else CloseCause.EXPIRED
        return incarnation_closed(command.executor, command.incarnation, cause)
    txn.next_epoch = max(txn.next_epoch, min(command.epoch_floor, epoch_ceiling(command.at_ms)))
    if record is None:
        if len(txn.base.executors) >= EXECUTORS_MAX:
            return Refused(
                Reason.QUOTA_EXCEEDED,
                f"the namespace has reached its limit of {EXECUTORS_MAX} executors",
            )
        record = Executor(
            id=command.executor,
            incarnation=command.incarnation,
            profile=command.profile,
            joined_at_ms=command.at_ms,
        )
        txn.executors[record.id] = record
        txn.emit(
            EventKind.EXECUTOR_JOINED,
            command.at_ms,
            executor=command.executor,
            host=command.profile.host,
            detail=command.incarnation,
        )
        reservation = txn.base.reservations.get(record.id)
        _track_version(
            txn, "" if reservation is None else reservation.version, record.profile.version
        )
        reservations.use(txn, record, command.at_ms)
        return Applied(resource=command.executor, created=True)
    if record.incarnation == command.incarnation:
        if record.evicted:
            return incarnation_closed(command.executor, command.incarnation, CloseCause.EVICTED)
        _set_profile(txn, record, command)
        return Applied(resource=command.executor)
    _track_version(txn, record.profile.version, command.profile.version)
    _supersede(txn, record, command)
    return Applied(resource=command.executor, created=True)


def _track_version(txn: Transaction, previous: str, version: str) -> None:
    """Record a joining executor's version as the one being deployed.

    An executor that rejoins with the version that it ran before changes nothing.
    """
    info = txn.base.info
    if version not in ("", previous, info.newest_version):
        txn.info = replace(info, newest_version=version)


def _may_claim(txn: Transaction, record: Executor | None, command: JoinExecutor) -> bool:
    """Whether an incarnation from a previous cluster may register.

    It replaces another incarnation only if its claimed epoch exceeds all of the other's epochs,
    which proves that the other had already ended.
    """
    window = txn.base.info.window
    if window is None or window.is_sealed:
        return record is not None and record.incarnation == command.incarnation
    if record is None or record.incarnation == command.incarnation:
        return True
    owned = txn.base.owned(record.id)
    claimed = command.claimed or 0
    return (
        record.predecessor is None
        and bool(owned)
        and claimed <= epoch_ceiling(command.at_ms)
        and all(effective_epoch(window, txn.base.shards[key]) < claimed for key in owned)
    )


def _supersede(txn: Transaction, record: Executor, command: JoinExecutor) -> None:
    """Close the registered incarnation, and transfer its shards if it can no longer act.

    If the registered incarnation was itself waiting for a predecessor, it never ran a shard, and
    the new incarnation waits for the same predecessor.
    """
    if not record.evicted:
        txn.closed.append((record.id, record.incarnation, CloseCause.SUPERSEDED))
    holder = record.predecessor or record.incarnation
    is_proven = command.predecessor_dead == holder or command.claimed is not None
    owned = len(txn.base.owned(record.id))
    is_gone = is_proven or record.ending is not None or not owned
    successor = Executor(
        id=record.id,
        incarnation=command.incarnation,
        profile=command.profile,
        joined_at_ms=command.at_ms,
        predecessor=None if is_gone else holder,
    )
    txn.executors[record.id] = successor
    txn.emit(
        EventKind.EXECUTOR_RESTARTED,
        command.at_ms,
        executor=record.id,
        host=command.profile.host,
        detail=f"{command.incarnation} after {record.incarnation}",
        count=owned,
    )
    reservations.use(txn, successor, command.at_ms)  # one exists if its batches are incomplete
    if is_gone and owned:
        _emit_inherited(txn, record.id, command.at_ms)
    if is_gone:
        transfer_to_successor(txn, successor, holder, record.ending or _start_removal(command))


def inherit(txn: Transaction, command: InheritShards) -> Outcome:
    """Transfer an expired predecessor's shards to its successor."""
    record = txn.executor(command.executor)
    if record is None or record.predecessor != command.predecessor:
        return Refused(
            Reason.CONFLICT,
            f"{command.executor!r} is not waiting for incarnation {command.predecessor!r}",
        )
    if record.ending is not None:
        continue_batch(txn, record, record.ending, {})
    elif record.evicted:
        # The successor was evicted before it ran any shard, so no lease remains to wait for.
        _emit_closed(txn, record, CloseCause.EVICTED, command.at_ms)
        vacate(txn, record, _start_removal(command, CloseCause.EVICTED), {})
    else:
        _emit_inherited(txn, record.id, command.at_ms)
        transfer_to_successor(txn, record, command.predecessor, _start_removal(command))
    return Applied(resource=record.id, count=len(txn.shards))


def _start_removal(
    command: JoinExecutor | InheritShards | CloseIncarnation,
    cause: CloseCause = CloseCause.SUPERSEDED,
) -> PendingRemoval:
    return PendingRemoval(
        cause=cause,
        at_ms=command.at_ms,
        is_crash=command.is_crash,
        withhold_at=command.withhold_at,
    )


def _emit_inherited(txn: Transaction, executor: str, at_ms: int) -> None:
    """Emit one event for the whole transfer, even if it takes several batches."""
    count = len(txn.base.owned(executor))
    txn.emit(EventKind.SHARDS_INHERITED, at_ms, executor=executor, count=count)


def continue_removal(txn: Transaction, command: ContinueRemoval) -> Outcome:
    """Reassign the next batch of a dead incarnation's shards."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation or record.ending is None:
        return Refused(Reason.CONFLICT, f"executor {command.executor!r} has no pending removal")
    placements = {placement.key: placement.executor for placement in command.placements}
    continue_batch(txn, record, record.ending, placements)
    return Applied(resource=record.id, count=len(txn.shards))


def update(txn: Transaction, command: UpdateExecutor) -> Outcome:
    """Update a live incarnation's profile, and remove its `Silence` mark."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation or record.evicted:
        close_cause = txn.base.closed.get(
            (command.executor, command.incarnation), CloseCause.EXPIRED
        )
        return incarnation_closed(command.executor, command.incarnation, close_cause)
    if record.silence is not None:
        record = txn.executors[record.id] = replace(record, silence=None)
    _set_profile(txn, record, command)
    return Applied(resource=record.id)


def mark_silent(txn: Transaction, command: MarkSilent) -> Outcome:
    """Mark the incarnations that are still registered. An earlier mark is kept."""
    silence = Silence(revision=txn.base.revision, silent_s=command.silent_s)
    for named in command.incarnations:
        record = txn.executor(named.executor)
        if record and record.incarnation == named.incarnation and record.silence is None:
            txn.executors[record.id] = replace(record, silence=silence)
    return Applied(resource=command.namespace, count=len(txn.executors))


def _set_profile(
    txn: Transaction, record: Executor, command: JoinExecutor | UpdateExecutor
) -> None:
    """Store the profile, and emit an event if the status changed."""
    if record.profile == command.profile:
        return
    txn.executors[record.id] = replace(record, profile=command.profile)
    if record.profile.status is not command.profile.status:
        is_leaving = command.profile.status is ExecutorStatus.LEAVING
        txn.emit(
            EventKind.EXECUTOR_LEAVING if is_leaving else EventKind.EXECUTOR_STAYING,
            command.at_ms,
            executor=record.id,
            host=command.profile.host,
            count=len(txn.base.owned(record.id)),
        )


def evict(txn: Transaction, command: EvictExecutor) -> Outcome:
    """Close an incarnation or cancel its reservation. Owned shards wait for the lease to expire."""
    record = txn.executor(command.executor)
    reservation = txn.base.reservations.get(command.executor)
    current = reservation.incarnation if record is None and reservation is not None else ""
    current = current if record is None else record.incarnation
    if current and command.incarnation not in ("", current):
        return Refused(
            Reason.CONFLICT,
            f"{command.incarnation!r} of {command.executor!r} was followed by {current!r}",
        )
    if reservation is not None:
        count = reservations.cancel(
            txn, command.executor, command.at_ms, by=command.by, reason=command.reason
        )
        return Applied(resource=command.executor, count=count)
    if record is None:
        return Refused(Reason.EXECUTOR_NOT_FOUND, f"no executor {command.executor!r}")
    if not record.evicted:
        txn.closed.append((record.id, record.incarnation, CloseCause.EVICTED))
        txn.executors[record.id] = replace(record, evicted=True)
        txn.emit(
            EventKind.EXECUTOR_EVICTED,
            command.at_ms,
            executor=record.id,
            host=record.profile.host,
            by=command.by,
            reason=command.reason,
            count=len(txn.base.owned(record.id)),
        )
    return Applied(resource=record.id)


def close(txn: Transaction, command: CloseIncarnation) -> Outcome:
    """Remove an incarnation that can no longer act, and reassign or reserve its shards."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation:
        return Refused(
            Reason.CONFLICT,
            f"incarnation {command.incarnation!r} of {command.executor!r} is not registered",
        )
    if record.predecessor is not None:
        return Refused(
            Reason.CONFLICT,
            f"incarnation {record.predecessor!r} of {command.executor!r} may still hold a lease",
        )
    placements = {placement.key: placement.executor for placement in command.placements}
    if record.ending is not None:  # The removal has already started.
        continue_batch(txn, record, record.ending, placements)
        return Applied(resource=record.id, count=len(txn.shards))
    txn.closed.append((record.id, record.incarnation, command.cause))
    cause = Cause.LEAVING if command.cause is CloseCause.LEFT else Cause.LOST
    reason = "its process has exited" if command.has_exited else ""
    _emit_closed(txn, record, command.cause, command.at_ms, reason)
    reserves = command.reserve_s > 0.0 and reservations.may_reserve(txn, record)
    is_whole = reserves and not command.is_batched
    removal = _start_removal(command, command.cause)
    count = vacate(txn, record, removal, placements, is_whole=is_whole, reserves=reserves)
    if reserves:
        count = count if is_whole else len(txn.base.owned(record.id))
        reservations.reserve(txn, record, count, command, cause)
    return Applied(resource=record.id, count=len(txn.shards))


_CLOSE_EVENTS: Final = {
    CloseCause.EXPIRED: EventKind.EXECUTOR_LOST,
    CloseCause.LEFT: EventKind.EXECUTOR_LEFT,
    CloseCause.EVICTED: EventKind.EXECUTOR_CLOSED,
    CloseCause.SUPERSEDED: EventKind.EXECUTOR_CLOSED,
}


def _emit_closed(
    txn: Transaction, record: Executor, cause: CloseCause, at_ms: int, reason: str = ""
) -> None:
    txn.emit(
        _CLOSE_EVENTS[cause],
        at_ms,
        executor=record.id,
        host=record.profile.host,
        cause=cause,
        reason=reason,
        detail=record.incarnation,
        count=len(txn.base.owned(record.id)),
    )
