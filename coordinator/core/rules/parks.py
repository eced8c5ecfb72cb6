"""Rules for an operator's parks. `rules.poison` has the leader's own."""

from coordinator.core.commands import (
    Applied,
    DeclareShards,
    Outcome,
    ParkShard,
    Reason,
    Refused,
    UnparkShard,
)
from coordinator.core.model.actions import UndoState
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, Fate, Shard, ShardState
from coordinator.core.rules import shards
from coordinator.core.rules.handoffs import release_for
from coordinator.core.state.transaction import Transaction


def park(txn: Transaction, command: ParkShard) -> Outcome:
    """Remove a shard from routing and tell its owner to stop it.

    A repeat replaces the expiry of an operator's park, and its reason if it gives one.
    """
    key = command.key
    is_created = txn.shard(key) is None and (command.creates or txn.wake(key) is not None)
    if is_created:
        lookup = DeclareShards(namespace=command.namespace, keys=(key,), are_temporary=True)
        if isinstance(refusal := shards.declare(txn, lookup), Refused):
            return refusal
    shard = shards.shard_to_keep(txn, key)
    if shard is None:
        return shards.not_found(key)
    if shard.fate is Fate.RETIRED:
        return Refused(Reason.CONFLICT, f"shard {key!r} is being retired")
    if command.replaces_auto_park and shard.is_auto_parked:
        shard = shard.replace(fate=None, strikes=())
    if shard.fate is None:
        _record_park(txn, shard, command, UndoState())
        shard = shard.replace(note=command.note)
        if shard.executor is None:
            txn.free(shard.replace(fate=Fate.PARKED), Cause.OPERATOR)
        else:
            release_for(txn, shard, Fate.PARKED)
    elif not shard.is_auto_parked:
        has_note = txn.records_details and command.note
        change(txn, shard, command, note=command.note if has_note else shard.note)
    return Applied(resource=key, created=is_created)


def change(txn: Transaction, shard: Shard, command: ParkShard, *, note: str) -> None:
    """Give an operator's park the command's expiry, and this reason."""
    former = UndoState(note=shard.note, until_ms=_end_ms(txn, shard.key), was_parked=True)
    if note != shard.note:
        txn.put(shard.replace(note=note))
    if note != shard.note or former.until_ms != command.until_ms:
        _record_park(txn, shard, command, former)


def _end_ms(txn: Transaction, key: str) -> int | None:
    return txn.park_ends.get(key, txn.base.park_ends.get(key))


def _record_park(txn: Transaction, shard: Shard, command: ParkShard, former: UndoState) -> None:
    txn.park_ends[shard.key] = command.until_ms
    if txn.records_details and command.by:
        txn.park_authors[shard.key] = command.by
    txn.emit(
        EventKind.SHARD_PARKED,
        command.at_ms,
        shard=shard,
        executor=shard.executor,
        by=command.by,
        reason=command.note,
        former=former,
        until_ms=command.until_ms,
    )


def unpark(txn: Transaction, command: UnparkShard) -> Outcome:
    """Let a parked shard be assigned again."""
    shard = txn.shard(command.key)
    if shard is None:
        return shards.not_found(command.key)
    if shard.fate is not Fate.PARKED:
        return Applied(resource=command.key)
    txn.emit(
        EventKind.SHARD_UNPARKED,
        command.at_ms,
        shard=shard,
        by=command.by,
        reason=command.reason,
        former=UndoState(note=shard.note, until_ms=_end_ms(txn, shard.key)),
    )
    end_park(txn, shard)
    return Applied(resource=command.key, count=1)


def end_park(txn: Transaction, shard: Shard) -> None:
    """Return a parked shard to service. A stop in progress completes first."""
    state = ShardState.VACANT if shard.executor is None else shard.state
    # Clear the strikes, or the shard would be parked again immediately.
    txn.put(shard.replace(fate=None, state=state, note="", strikes=()))
