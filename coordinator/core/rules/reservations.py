"""Rules that reserve an executor's shards during an announced restart.

The next incarnation receives the shards. A conflicting operator action cancels the reservation, and
the leader ends it when it expires.

A large reservation is batched. It starts with the executor's removal, and ending it changes no
shard. The leader then proposes `SettleReserved` until no shard is marked as reserved.
"""

from coordinator.core.commands import (
    Applied,
    CloseIncarnation,
    EndReservation,
    Outcome,
    Reason,
    Refused,
    SettleReserved,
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
    count: int,
    command: CloseIncarnation,
    cause: Cause,
) -> None:
    """Start the reservation of `count` stopped shards for their last owner."""
    if not count:
        return
    txn.reservations[record.id] = Reservation(
        executor=record.id,
        incarnation=record.incarnation,
        host=record.profile.host,
        version=record.profile.version,
        window_s=command.reserve_s,
        since_ms=command.at_ms,
        is_batched=command.is_batched,
    )
    txn.emit(
        EventKind.SHARDS_RESERVED,
        command.at_ms,
        executor=record.id,
        host=record.profile.host,
        cause=cause,
        detail=f"kept for {command.reserve_s:g} s",
        count=count,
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
    for shard in _remove(txn, record.id):
        _give_back(txn, shard, record.id, at_ms)
    txn.emit(
        EventKind.RESERVATION_USED,
        at_ms,
        executor=record.id,
        host=record.profile.host,
        cause=Cause.RESTART,
        count=len(txn.base.reserved(record.id)),
    )


def _remove(txn: Transaction, executor: str) -> list[Shard]:
    """Delete a reservation, and return the shards that this command must grant or free."""
    txn.reservations[executor] = None
    if txn.base.reservations[executor].is_batched:
        return []
    return txn.base.shards.get_all(sorted(txn.base.reserved(executor)))


def _give_back(txn: Transaction, shard: Shard, executor: str, at_ms: int) -> None:
    if txn.take_room(shard, executor):
        txn.free(shard, Cause.LIMIT)
    else:
        txn.grant(shard, executor, Cause.RESTART, at_ms)


def settle(txn: Transaction, command: SettleReserved) -> Outcome:
    """Grant shards of an ended reservation to their executor if it is back, or else free them."""
    base, record = txn.base, txn.executor(command.executor)
    if command.executor in base.reservations:
        return Refused(Reason.CONFLICT, f"the reservation of {command.executor!r} has not ended")
    is_back = record is not None and not record.evicted and not base.is_draining(record)
    keys = filter(base.reserved(command.executor).__contains__, dict.fromkeys(command.keys))
    for shard in base.shards.get_all(keys):
        if is_back and base.info.window is None:
            _give_back(txn, shard, command.executor, command.at_ms)
        else:
            txn.free(shard, shard.cause)
    return Applied(resource=command.executor, count=len(txn.shards))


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
    keys = txn.base.reserved(executor)
    for shard in _remove(txn, executor):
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
