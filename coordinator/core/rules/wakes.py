"""Rules that decide whether a shard's end is final, and when its key must run again.

An owner that reports an idle shard may miss the response, and go on accepting work. The report
alone therefore says nothing about the work that is left. It only marks the end as unconfirmed. The
owner confirms it after the stop, with the key's wake if it has one. Without that confirmation,
`Transaction.free` keeps the shard, and it runs again.
"""

from collections.abc import Iterable

from coordinator.core.commands import ConfirmedEnd, EndShards, Reason, Refused
from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wakes import ASLEEP_MAX, Wake
from coordinator.core.state.transaction import Transaction


def begin_end(txn: Transaction, key: str, command: EndShards) -> None:
    """Follow an owner's request to end a shard. This run has served a wake that was due."""
    old = txn.wake(key)
    later_ms = old.at_ms if old and (old.at_ms or 0) > command.at_ms else None
    if command.needs_confirmation:
        txn.wakes[key] = Wake(later_ms, is_final=False)
    elif old is not None:
        txn.wakes[key] = None if later_ms is None else Wake(later_ms)


def confirm_ends(txn: Transaction, executor: str, ends: Iterable[ConfirmedEnd]) -> None:
    """Make a live incarnation's ends final, as far as there is room for their wakes."""
    room = ASLEEP_MAX - txn.base.wakes.asleep_count
    for end in ends:
        shard, pending = txn.shard(end.key), txn.wake(end.key)
        if shard is None or (shard.executor, shard.epoch) != (executor, end.epoch):
            continue
        if pending is None or pending.is_final:
            continue
        at_ms = pending.at_ms if end.keeps_wake else end.wake_ms
        if at_ms is None:
            txn.wakes[end.key] = None
        elif room > 0:
            txn.wakes[end.key] = Wake(at_ms, end.used_ms)
            room -= 1


def cancel(txn: Transaction, key: str) -> None:
    """Drop the key's wake. Its shard's end then needs no confirmation."""
    if txn.wake(key) is not None:
        txn.wakes[key] = None


def check_room(txn: Transaction) -> Refused | None:
    """Refuse saved wakes far above the limit. A restore may add to as many as a cluster has."""
    known = txn.base.wakes
    added = sum(key not in known.by_key for key in txn.wakes)
    if added and known.asleep_count + added > 2 * ASLEEP_MAX:
        return Refused(Reason.QUOTA_EXCEEDED, f"{known.asleep_count} keys are asleep already")
    return None


def restore(txn: Transaction, saved: Iterable[tuple[str, Wake]]) -> None:
    """Add the wakes of a backup or an import.

    A namespace in service may know a later answer than the backup. The earlier time wins there,
    because a key that wakes too early is only asked again. A standby's own wakes come from earlier
    backups and from drills, so they are replaced.
    """
    for key, wake in saved if txn.base.info.kind is NamespaceKind.OPEN else ():
        own = txn.wake(key)
        if own is None:
            txn.wakes[key] = wake
        elif txn.base.info.standby_epoch:
            txn.wakes[key] = wake.replace(jobs=own.jobs)
        elif own.is_final and (own.at_ms, own.used_ms) != (wake.at_ms, wake.used_ms):
            txn.wakes[key] = Wake(min(own.at_ms or 0, wake.at_ms or 0), jobs=own.jobs)
