"""Rules that declare, retire and pin shards."""

from coordinator.core.commands import (
    Applied,
    AssignShards,
    DeclareShards,
    NoteStrays,
    Outcome,
    PinShard,
    Reason,
    Refused,
    RetireShard,
    UnpinShard,
)
from coordinator.core.model.actions import UndoState
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.model.shard import Cause, Fate, Shard
from coordinator.core.model.types import NamespaceKind
from coordinator.core.rules import wakes
from coordinator.core.rules.handoffs import assign, release_for
from coordinator.core.state.transaction import Transaction


def declare(txn: Transaction, command: DeclareShards) -> Outcome:
    """Create the shards that do not exist yet. Unless a lookup asks, all of them are kept."""
    outcome = declare_within(txn, command, txn.base.info.policy.max_shards)
    if created := tuple(one for one in command.placements if one.key in txn.shards):
        first_owners = AssignShards(
            namespace=command.namespace, placements=created, cause=Cause.PLACED, at_ms=command.at_ms
        )
        assign(txn, first_owners)
    if command.are_temporary:
        txn.temporary.update(dict.fromkeys(txn.shards, True))
        return outcome
    txn.temporary.update(
        dict.fromkeys(filter(txn.base.temporary.__contains__, command.keys), False)
    )
    for key in filter(txn.base.in_flight.__contains__, command.keys):
        shard_to_keep(txn, key)
    return outcome


def shard_to_keep(txn: Transaction, key: str) -> Shard | None:
    """Return a shard that an operator wants to exist, and undo its owner's request to end it.

    The stop in progress completes first. The shard then gets a new epoch.
    """
    shard = txn.shard(key)
    if shard is not None and shard.is_ending:
        shard = shard.replace(fate=None, next_cause=Cause.OPERATOR)
        txn.put(shard)
    return shard


def declare_within(txn: Transaction, command: DeclareShards, limit: int) -> Outcome:
    """Create the missing shards, unless the namespace would have more than `limit`."""
    info = txn.base.info
    new_keys = [key for key in dict.fromkeys(command.keys) if txn.shard(key) is None]
    if command.only_asleep:
        new_keys = [key for key in new_keys if txn.wake(key) is not None]
    if not new_keys:
        return Applied()
    if info.kind is NamespaceKind.FIXED:
        return Refused(
            Reason.SHARD_NOT_FOUND, f"namespace {info.name!r} is fixed: no shard {new_keys[0]!r}"
        )
    room = min(limit, SHARDS_MAX) - len(txn.base.shards)
    if len(new_keys) > room:
        return Refused(
            Reason.QUOTA_EXCEEDED,
            f"{len(new_keys)} new shards, but max_shards leaves room for {max(room, 0)}",
        )
    for key in new_keys:
        txn.put(Shard(key=key))
    return Applied(count=len(new_keys), created=True)


def retire(txn: Transaction, command: RetireShard) -> Outcome:
    """Delete a shard of an open namespace once its owner has stopped it, and cancel its wake."""
    if txn.base.info.kind is NamespaceKind.FIXED:
        return Refused(Reason.CONFLICT, "shards of a fixed namespace cannot be retired; park them")
    shard = txn.shard(command.key)
    if shard is None and txn.wake(command.key) is None:
        return not_found(command.key)
    wakes.cancel(txn, command.key)
    if shard is None:
        txn.emit(EventKind.SHARD_RETIRED, command.at_ms, shard=Shard(command.key), by=command.by)
        return Applied(resource=command.key)
    if shard.fate is not Fate.RETIRED:
        txn.emit(
            EventKind.SHARD_RETIRED,
            command.at_ms,
            shard=shard,
            executor=shard.executor,
            by=command.by,
        )
    if shard.executor is None:
        txn.shards[command.key] = None
    elif shard.fate is not Fate.RETIRED:
        release_for(txn, shard, Fate.RETIRED)
    return Applied(resource=command.key)


def pin(txn: Transaction, command: PinShard) -> Outcome:
    """Pin a shard to an executor. The leader then moves it there."""
    shard = shard_to_keep(txn, command.key)
    if shard is None:
        return not_found(command.key)
    is_restarting = command.executor in txn.base.reservations
    if txn.executor(command.executor) is None and not is_restarting:
        return Refused(Reason.EXECUTOR_NOT_FOUND, f"no executor {command.executor!r}")
    if not is_restarting and (obstacle := txn.take_room(shard, command.executor)):
        return Refused(Reason.CONFLICT, obstacle)
    return set_pin(txn, shard, command)


def set_pin(txn: Transaction, shard: Shard, command: PinShard) -> Outcome:
    """Pin a shard, whether or not the executor has joined."""
    requested = (command.executor, command.note, command.until_ms)
    if (shard.pin, shard.pin_note, shard.pin_until_ms) != requested:
        pinned = shard.replace(
            pin=command.executor, pin_note=command.note, pin_until_ms=command.until_ms
        )
        if shard.reserved in (None, command.executor):
            txn.put(pinned)
        else:
            txn.free(pinned, shard.cause)
        txn.emit(
            EventKind.SHARD_PINNED,
            command.at_ms,
            shard=shard,
            executor=shard.executor,
            target=command.executor,
            by=command.by,
            reason=command.note,
            former=_pin_undo_state(shard),
            until_ms=command.until_ms,
        )
    return Applied(resource=command.key)


def unpin(txn: Transaction, command: UnpinShard) -> Outcome:
    """Remove a shard's pin."""
    shard = txn.shard(command.key)
    if shard is None:
        return not_found(command.key)
    if shard.pin is not None:
        txn.put(shard.replace(pin=None, pin_note="", pin_until_ms=None))
        txn.emit(
            EventKind.SHARD_UNPINNED,
            command.at_ms,
            shard=shard,
            executor=shard.executor,
            by=command.by,
            reason=command.reason,
            former=_pin_undo_state(shard),
        )
    return Applied(resource=command.key)


def note_strays(txn: Transaction, command: NoteStrays) -> Outcome:
    """Emit an event for each shard held by an executor that does not own it."""
    for stray in command.strays:
        is_double = stray.other is not None
        txn.emit(
            EventKind.SHARD_DOUBLE_OWNED if is_double else EventKind.SHARD_HELD_ASTRAY,
            command.at_ms,
            shard=txn.shard(stray.key) or Shard(key=stray.key),
            executor=stray.executor,
            target=stray.other,
            detail=f"held under epoch {stray.epoch}",
        )
    return Applied(count=len(command.strays))


def _pin_undo_state(shard: Shard) -> UndoState:
    return UndoState(pin=shard.pin, note=shard.pin_note, until_ms=shard.pin_until_ms)


def not_found(key: str) -> Refused:
    """Build the refusal for a key without a shard."""
    return Refused(Reason.SHARD_NOT_FOUND, f"no shard {key!r}")
