"""Turns the commands that concern wakes into the events of `wake_transitions.py`."""

from collections.abc import Iterable

from coordinator.core.commands import ConfirmedEnd, EndShards, Reason, Refused
from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wake_transitions import NO_WAKE, WakeEvent, WakeState, after, state_of
from coordinator.core.model.wakes import ASLEEP_MAX, Wake
from coordinator.core.state.transaction import Transaction


def _after(txn: Transaction, key: str, event: WakeEvent, given: Wake = NO_WAKE) -> Wake | None:
    has_shard = txn.shard(key) is not None
    return after(event, txn.wake(key), has_shard=has_shard, given=given, now_ms=txn.at_ms)


def _follow(txn: Transaction, key: str, event: WakeEvent, given: Wake = NO_WAKE) -> None:
    if (wake := _after(txn, key, event, given)) is not txn.wake(key):
        txn.wakes[key] = wake


def _is_ending(txn: Transaction, key: str) -> bool:
    return state_of(txn.wake(key), has_shard=txn.shard(key) is not None) is WakeState.ENDING


def begin_end(txn: Transaction, key: str, command: EndShards) -> None:
    """Follow an owner's request to end a shard."""
    if not txn.keeps_wakes:
        _follow(txn, key, WakeEvent.USED_UP)
    event = WakeEvent.END_REPORTED if command.needs_confirmation else WakeEvent.UNANSWERED
    _follow(txn, key, event)


def confirm_ends(txn: Transaction, executor: str, ends: Iterable[ConfirmedEnd]) -> None:
    """Make a live incarnation's ends final, as far as there is room for their wakes."""
    room = ASLEEP_MAX - txn.base.wakes.asleep_count
    for end in ends:
        shard = txn.shard(end.key)
        is_owner = shard is not None and (shard.executor, shard.epoch) == (executor, end.epoch)
        if not (is_owner and _is_ending(txn, end.key)):
            continue
        wake = _confirmed(txn, end)
        if wake is None or room > 0:
            txn.wakes[end.key] = wake
            room -= wake is not None


def _confirmed(txn: Transaction, end: ConfirmedEnd) -> Wake | None:
    if end.keeps_wake and txn.keeps_wakes:
        event = WakeEvent.STATE_MISSING if end.misses_state else WakeEvent.UNANSWERED
        return _after(txn, end.key, event)
    # In older entries, the time that `USED_UP` has left stands in for a missing answer.
    at_ms = (txn.wake(end.key) or NO_WAKE).at_ms if end.keeps_wake else end.wake_ms
    return _after(txn, end.key, WakeEvent.ANSWERED, Wake(at_ms, end.used_ms))


def cancel(txn: Transaction, key: str) -> None:
    """Drop the key's wake. Its shard's end then needs no confirmation."""
    _follow(txn, key, WakeEvent.CANCELLED)


def check_room(txn: Transaction) -> Refused | None:
    """Refuse saved wakes far above the limit. A restore may add to as many as a cluster has."""
    known = txn.base.wakes
    added = sum(key not in known.by_key for key in txn.wakes)
    if added and known.asleep_count + added > 2 * ASLEEP_MAX:
        return Refused(Reason.QUOTA_EXCEEDED, f"{known.asleep_count} keys are asleep already")
    return None


def restore(txn: Transaction, saved: Iterable[tuple[str, Wake]]) -> None:
    """Add the wakes of a backup or an import. In older entries, a key that is ending takes none."""
    for key, wake in saved if txn.base.info.kind is NamespaceKind.OPEN else ():
        if txn.base.info.standby_epoch:
            _follow(txn, key, WakeEvent.REPLACED, wake)
        elif txn.keeps_wakes or not _is_ending(txn, key):
            _follow(txn, key, WakeEvent.RESTORED, wake)
