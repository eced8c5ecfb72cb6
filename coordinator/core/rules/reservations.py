"""Rules that reserve an executor's shards during an announced restart.

The next incarnation receives the shards. A conflicting operator action cancels the reservation, and
the leader ends it when it expires.
"""

from coordinator.core.commands import (
    Applied,
    CloseIncarnation,
    EndReservation,
    Outcome,
    Reason,
    Refused,
)
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import Executor, Reservation
from coordinator.core.state.transaction import Transaction

RESERVATIONS_MAX = 10_000
"""Reservations per namespace, equal to the executor limit. Beyond it, shards are reassigned."""


def may_reserve(txn: Transaction, record: Executor) -> bool:
    """Whether the executor's shards can be reserved when its incarnation closes.

    They cannot during a claim window, because another executor may be running them.
    """
    return (
        txn.base.info.window is None
        and not record.evicted
        and txn.base.return_window_s(record) > 0.0
        and len(txn.base.reservations) < RESERVATIONS_MAX
    )


def reserve(
    txn: Transaction,
    record: Executor,
    shards: list[Shard],
    command: CloseIncarnation,
    cause: Cause,
) -> None:
    """Reserve stopped shards for their last owner."""
    if not shards:
        return
    txn.reservations[record.id] = Reservation(
        executor=record.id,
        incarnation=record.incarnation,
        host=record.profile.host,
        version=record.profile.version,
        window_s=command.reserve_s,
        since_ms=command.at_ms,
    )
    for shard in shards:
        txn.reserve(shard, cause)
    txn.emit(
        EventKind.SHARDS_RESERVED,
        command.at_ms,
        executor=record.id,
        host=record.profile.host,
        cause=cause,
        detail=f"kept for {command.reserve_s:g} s",
        count=len(shards),
    )


def use(txn: Transaction, record: Executor, at_ms: int) -> None:
    """Grant a returning executor its reserved shards under new epochs.

    A drain cancels the reservation instead. A cordon does not, since it only blocks new shards.
    """
    if record.id not in txn.base.reservations:
        return
    if txn.base.is_draining(record):
        cancel(txn, record.id, at_ms)
        return
    txn.reservations[record.id] = None
    keys = sorted(txn.base.reserved(record.id))
    for key in keys:
        shard = txn.base.shards[key]
        if txn.take_room(shard, record.id):
            txn.free(shard, Cause.LIMIT)
        else:
            txn.grant(shard, record.id, Cause.RESTART, at_ms)
    txn.emit(
        EventKind.RESERVATION_USED,
        at_ms,
        executor=record.id,
        host=record.profile.host,
        cause=Cause.RESTART,
        count=len(keys),
    )


def end(txn: Transaction, command: EndReservation) -> Outcome:
    """End an expired reservation."""
    reservation = txn.base.reservations.get(command.executor)
    if reservation is None or reservation.incarnation != command.incarnation:
        return Refused(
            Reason.CONFLICT,
            f"incarnation {command.incarnation!r} of {command.executor!r} has no reservation",
        )
    return Applied(resource=command.executor, count=cancel(txn, command.executor, command.at_ms))


def cancel(txn: Transaction, executor: str, at_ms: int, *, by: str = "", reason: str = "") -> int:
    """Free an executor's reserved shards and return their number."""
    txn.reservations[executor] = None
    keys = sorted(txn.base.reserved(executor))
    for key in keys:
        shard = txn.base.shards[key]
        txn.free(shard, shard.cause)
    txn.emit(
        EventKind.RESERVATION_ENDED,
        at_ms,
        executor=executor,
        host=txn.base.reservations[executor].host,
        by=by,
        reason=reason,
        count=len(keys),
    )
    return len(keys)
