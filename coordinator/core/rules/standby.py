"""Turns a namespace whose executors are gone into a standby, at the start of a restore.

A cluster that has served a fleet before still lists it, usually under a mass-failure hold, while
another cluster grants the leases. A claim window alone would not be safe. The listed executors
would start its timer, so it could close before the fleet arrives. Their epochs would also outrank
the fleet's claims, and an incarnation that was closed here may still be running there.

The executors are removed although their leases may not have expired. That is safe because nothing
starts during the window, which outlasts those leases.
"""

from dataclasses import replace

from coordinator.core.commands import EndMassFailure
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import ClaimWindow, CloseCause, PendingRemoval
from coordinator.core.rules import mass_failure, reservations
from coordinator.core.state.transaction import Transaction


def become_standby(txn: Transaction) -> None:
    """Forget the executors, and open a claim window that waits for the first to arrive."""
    info = txn.info or txn.base.info
    mass_failure.end_alarm(txn, EndMassFailure(namespace=info.name, at_ms=txn.at_ms))
    _remove_executors(txn)
    txn.next_epoch += 1  # so that no timer of an earlier window applies to this one
    window = ClaimWindow(
        lease_s=max(info.lease_bound_s, 0.0 if info.window is None else info.window.lease_s),
        epoch_floor=txn.next_epoch,
        standby_epoch=txn.next_epoch,
    )
    txn.info = replace(info, window=window, mass_failure=None, backoff_marks=())


def _remove_executors(txn: Transaction) -> None:
    """Executors with shards are only marked. The leader then frees those shards in batches."""
    base = txn.base
    txn.clears_closed = True
    for name in sorted(base.reservations):
        reservations.cancel(txn, name, txn.at_ms)
    removal = PendingRemoval(cause=CloseCause.LEFT, at_ms=txn.at_ms)
    for name, record in base.executors.items():
        marked = replace(record, predecessor=None, evicted=True, given_up=False, ending=removal)
        txn.executors[name] = marked if base.owned(name) or base.incoming(name) else None
    if base.executors:
        detail = "a restore removed the unresponsive executors"
        txn.emit(EventKind.CLAIMS_OPENED, txn.at_ms, detail=detail, count=len(base.executors))


def forget_failures(txn: Transaction, key: str) -> None:
    """Clear what an earlier fleet's failures, such as those in a drill, left on a vacant shard."""
    shard = txn.shard(key)
    if shard is None or shard.state is not ShardState.VACANT:
        return
    if shard.strikes or shard.cause is Cause.FAILED:
        txn.put(shard.replace(strikes=(), cause=Cause.PLACED))
    if key in txn.base.failure_marks:
        txn.failure_marks[key] = None
