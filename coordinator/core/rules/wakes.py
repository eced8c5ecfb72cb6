"""Turns the commands that concern wakes into the events of `wake_transitions.py`."""

from collections.abc import Iterable

from coordinator.core.commands import Acknowledge, ConfirmedEnd, EndShards, Reason, Refused
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.model.wake_transitions import NO_WAKE, WakeEvent, WakeState, after, state_of
from coordinator.core.model.wakes import ASLEEP_MAX, Wake
from coordinator.core.state.transaction import Transaction


def _follow(
    txn: Transaction, key: str, event: WakeEvent, given: Wake = NO_WAKE, *, lead_ms: int = 0
) -> None:
    old, has_shard = txn.wake(key), txn.shard(key) is not None
    new = after(event, old, has_shard=has_shard, given=given, now_ms=txn.at_ms - lead_ms)
    if new is not old:
        txn.wakes[key] = new


def _is_ending(txn: Transaction, key: str) -> bool:
    return state_of(txn.wake(key), has_shard=txn.shard(key) is not None) is WakeState.ENDING


def begin_end(txn: Transaction, key: str, command: EndShards) -> None:
    """Follow an owner's request to end a shard."""
    if not txn.keeps_wakes:
        _follow(txn, key, WakeEvent.USED_UP)
    event = WakeEvent.END_REPORTED if command.needs_confirmation else WakeEvent.UNANSWERED
    _follow(txn, key, event)


def acknowledge(txn: Transaction, command: Acknowledge) -> None:
    """Follow a live incarnation's stops, before its shards are released."""
    room = ASLEEP_MAX - txn.base.wakes.asleep_count
    for end in command.ends:
        if not (_owned(txn, command.executor, end) and _is_ending(txn, end.key)):
            continue
        wake = _confirmed(txn, end, command.at_ms - command.clock_lead_ms)
        if wake is None or room > 0:  # otherwise the shard runs again
            txn.wakes[end.key] = wake
            room -= wake is not None
    for claim in (*command.released, *command.clean_stops) if command.has_wakes else ():
        shard = _owned(txn, command.executor, claim)
        if shard is None or shard.key not in txn.base.temporary:
            continue
        if shard.fate is not Fate.RETIRED or _is_ending(txn, shard.key):
            _follow(txn, shard.key, WakeEvent.OWNER_LEFT, lead_ms=command.clock_lead_ms)


def _owned(txn: Transaction, executor: str, claim: Claim | ConfirmedEnd) -> Shard | None:
    shard = txn.shard(claim.key)
    return shard if shard and (shard.executor, shard.epoch) == (executor, claim.epoch) else None


def _confirmed(txn: Transaction, end: ConfirmedEnd, now_ms: int) -> Wake | None:
    own = txn.wake(end.key) or NO_WAKE
    if end.keeps_wake and txn.keeps_wakes:
        event = WakeEvent.STATE_MISSING if end.misses_state else WakeEvent.UNANSWERED
        return after(event, own, has_shard=True, now_ms=now_ms)
    # In older entries, the time that `USED_UP` has left stands in for a missing answer.
    answer = Wake(own.at_ms if end.keeps_wake else end.wake_ms, end.used_ms)
    return after(WakeEvent.ANSWERED, own, has_shard=True, given=answer)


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
