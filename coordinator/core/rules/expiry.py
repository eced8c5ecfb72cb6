"""Rules that finish drains and expire operator actions.

Each rule rechecks the state, because an action may have changed since the leader's proposal.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from coordinator.core.commands import Applied, ExpireActions, FinishDrains, Outcome
from coordinator.core.model.actions import Cordon, Drain, Target
from coordinator.core.model.events import EventKind
from coordinator.core.rules.admin import event_subject, owned_on
from coordinator.core.rules.parks import end_park
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.transaction import Transaction

EXPIRED: Final = "expired"
"""The event cause for an expired action."""

EXPIRED_MAX: Final = 1_000
"""Actions of each kind that one command expires, which takes a few milliseconds."""


def finish_drains(txn: Transaction, command: FinishDrains) -> Outcome:
    """Mark each drain as finished the first time that its target is empty."""
    count = 0
    for target in command.targets:
        drain = txn.base.drains.get(target)
        if drain is None or drain.finished_ms is not None or is_busy(txn.base, target):
            continue
        txn.drains[target] = replace(drain, finished_ms=command.at_ms)
        txn.emit(
            EventKind.DRAIN_FINISHED,
            command.at_ms,
            **event_subject(target),
            reason=drain.reason,
            detail=drain.id,
            count=drain.moved,
        )
        count += 1
    return Applied(count=count)


def is_busy(namespace: NamespaceState, target: Target) -> bool:
    """Whether any of the target's executors owns or is receiving a shard."""
    return any(
        namespace.owned(record.id) or namespace.incoming(record.id)
        for record in namespace.covered(target)
    )


def expire_actions(txn: Transaction, command: ExpireActions) -> Outcome:
    """Remove expired drains, cordons, pins, parks and the balancer pause."""
    now_ms = command.at_ms
    drains = _find_expired(txn.base.drains.items(), now_ms)
    cordons = _find_expired(txn.base.cordons.items(), now_ms)
    for target, drain in drains:
        txn.drains[target] = None
        _emit_expired(txn, EventKind.DRAIN_ENDED, target, drain, detail=drain.id)
    for target, cordon in cordons:
        txn.cordons[target] = None
        _emit_expired(txn, EventKind.CORDON_ENDED, target, cordon)
    pins, parks = _expire_pins(txn, command), _expire_parks(txn, command)
    pause = txn.base.info.pause
    is_resumed = pause is not None and pause.until_ms is not None and pause.until_ms <= now_ms
    if pause is not None and is_resumed:
        txn.info = replace(txn.base.info, pause=None)
        txn.emit(EventKind.BALANCER_RESUMED, now_ms, cause=EXPIRED, reason=pause.reason)
    return Applied(count=len(drains) + len(cordons) + pins + parks + is_resumed)


def _find_expired[Action: (Drain, Cordon)](
    actions: Iterable[tuple[Target, Action]], now_ms: int
) -> list[tuple[Target, Action]]:
    expired = (
        (target, action)
        for target, action in actions
        if action.until_ms is not None and action.until_ms <= now_ms
    )
    return list(islice(expired, EXPIRED_MAX))


def expired_pins(namespace: NamespaceState, keys: Iterable[str], now_ms: int) -> Iterator[str]:
    """Yield those of the keys whose pins have expired."""
    shards, expiring = namespace.shards, namespace.expiring
    return (key for key in keys if key in expiring and (shards[key].pin_until_ms or 0) <= now_ms)


def _expire_pins(txn: Transaction, command: ExpireActions) -> int:
    shards, now_ms = txn.base.shards, command.at_ms
    candidates = txn.base.expiring if command.pins is None else dict.fromkeys(command.pins)
    keys = list(islice(expired_pins(txn.base, candidates, now_ms), EXPIRED_MAX))
    for key in keys:
        shard = shards[key]
        txn.put(shard.replace(pin=None, pin_note="", pin_until_ms=None))
        txn.emit(
            EventKind.SHARD_UNPINNED,
            now_ms,
            shard=shard,
            executor=shard.executor,
            cause=EXPIRED,
            reason=shard.pin_note,
        )
    return len(keys)


def _expire_parks(txn: Transaction, command: ExpireActions) -> int:
    ends, now_ms = txn.base.park_ends, command.at_ms
    keys = [key for key in dict.fromkeys(command.parks) if key in ends and ends[key] <= now_ms]
    for shard in filter(None, map(txn.shard, keys)):  # its pin may have expired too
        txn.emit(EventKind.SHARD_UNPARKED, now_ms, shard=shard, cause=EXPIRED, reason=shard.note)
        end_park(txn, shard)
    return len(keys)


def _emit_expired(
    txn: Transaction, kind: EventKind, target: Target, action: Drain | Cordon, *, detail: str = ""
) -> None:
    txn.emit(
        kind,
        txn.at_ms,
        **event_subject(target),
        cause=EXPIRED,
        reason=action.reason,
        detail=detail,
        count=owned_on(txn, target),
    )
