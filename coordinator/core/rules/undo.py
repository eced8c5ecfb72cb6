"""Undoes an operator action by applying its inverse command.

The action's event stores what it replaced. The inverse runs through its normal rule, so it has the
same checks and events, and can itself be undone.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, TypedDict

from coordinator.core.commands import (
    Applied,
    EndCordon,
    EndDrain,
    MoveShard,
    Outcome,
    ParkShard,
    PauseBalancer,
    PinShard,
    Reason,
    Refused,
    ResumeBalancer,
    SetPolicy,
    StartCordon,
    StartDrain,
    UndoAction,
    UnparkShard,
    UnpinShard,
)
from coordinator.core.model.actions import Cordon, Drain, Target, UndoState
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.shard import HANDOFF_STATES, Shard
from coordinator.core.model.types import TargetKind
from coordinator.core.rules import admin, handoffs, parks, shards
from coordinator.core.state.transaction import Transaction

_SUBJECTS: Final = {
    EventKind.DRAIN_STARTED: "drain",
    EventKind.DRAIN_ENDED: "drain",
    EventKind.CORDON_STARTED: "cordon",
    EventKind.CORDON_ENDED: "cordon",
    EventKind.SHARD_PARKED: "park",
    EventKind.SHARD_UNPARKED: "park",
    EventKind.SHARD_PINNED: "pin",
    EventKind.SHARD_UNPINNED: "pin",
    EventKind.MOVE_ORDERED: "move",
    EventKind.BALANCER_PAUSED: "pause",
    EventKind.BALANCER_RESUMED: "pause",
    EventKind.POLICY_CHANGED: "policy",
}
"""A later action with the same subject and target blocks an undo."""


class _CommonFields(TypedDict):
    """The fields that every inverse command has."""

    namespace: str
    by: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class _Action:
    """The inputs for undoing one action."""

    txn: Transaction
    command: UndoAction
    event: Event
    former: UndoState

    @property
    def common(self) -> _CommonFields:
        """The fields that every inverse command copies from the undo request."""
        command = self.command
        return {"namespace": command.namespace, "by": command.by, "at_ms": command.at_ms}


def undo(txn: Transaction, command: UndoAction) -> Outcome:
    """Undo an event's action, unless a later action conflicts with that."""
    event = txn.base.events.find(command.event)
    if event is None:
        return Refused(
            Reason.EVENT_NOT_FOUND, f"no event {command.event}: it never was, or is not kept"
        )
    if event.former is None:
        return Refused(
            Reason.CONFLICT, f"event {event.id} ({event.kind}) is no order that can be taken back"
        )
    later = next(
        (other for other in txn.base.events.after(event.id) if _same_subject(other, event)), None
    )
    if later is not None:
        return Refused(
            Reason.CONFLICT,
            f"event {later.id} ({later.kind}) came after it, about the same: look at that first",
        )
    txn.undoes = event.id
    outcome = _INVERSES[event.kind](_Action(txn, command, event, event.former))
    if isinstance(outcome, Applied) and not txn.events:
        return Refused(Reason.CONFLICT, f"what event {event.id} ({event.kind}) ordered is over")
    return outcome


def _same_subject(event: Event, other: Event) -> bool:
    subject = _SUBJECTS.get(event.kind)
    if subject is None or subject != _SUBJECTS.get(other.kind) or event.shard != other.shard:
        return False
    # In a shard's event, `executor` is only the owner at that time and is not compared.
    return other.shard is not None or _target(event) == _target(other)


def _end_drain(action: _Action) -> Outcome:
    """End the drain, or restore its former expiry if the action only changed that."""
    former = action.former.drain
    if former is not None and not _has_expired(former.until_ms, action.command):
        outcome = _start_drain(action)
        _restore_reason(action, action.txn.drains, former)
        return outcome
    kind, target = _target(action.event)
    return admin.end_drain(
        action.txn,
        EndDrain(**action.common, kind=kind, target=target, reason=action.command.reason),
    )


def _restore_reason[Record: (Drain, Cordon)](
    action: _Action, changed: dict[Target, Record | None], former: Record
) -> None:
    """The reason for undoing a repeat belongs in its event, and is no reason for the action."""
    target = _target(action.event)
    if action.txn.records_details and (record := changed.get(target)) is not None:
        changed[target] = replace(record, reason=former.reason, by=former.by)


def _start_drain(action: _Action) -> Outcome:
    drain = action.former.drain
    if drain is None or _has_expired(drain.until_ms, action.command):
        return _refuse_expired(action.event)
    return admin.start_drain(
        action.txn,
        StartDrain(
            **action.common,
            id=drain.id,
            kind=drain.kind,
            target=drain.target,
            reason=action.command.reason or drain.reason,
            until_ms=drain.until_ms,
            replaces_expiry=action.event.kind is EventKind.DRAIN_STARTED,
            records_result=bool(drain.serial),
        ),
    )


def _end_cordon(action: _Action) -> Outcome:
    """End the cordon, or restore its former expiry if the action only changed that."""
    former = action.former.cordon
    if former is not None and not _has_expired(former.until_ms, action.command):
        outcome = _start_cordon(action)
        _restore_reason(action, action.txn.cordons, former)
        return outcome
    kind, target = _target(action.event)
    return admin.end_cordon(
        action.txn,
        EndCordon(**action.common, kind=kind, target=target, reason=action.command.reason),
    )


def _start_cordon(action: _Action) -> Outcome:
    cordon = action.former.cordon
    if cordon is None or _has_expired(cordon.until_ms, action.command):
        return _refuse_expired(action.event)
    return admin.start_cordon(
        action.txn,
        StartCordon(
            **action.common,
            kind=cordon.kind,
            target=cordon.target,
            reason=action.command.reason or cordon.reason,
            until_ms=cordon.until_ms,
            replaces_expiry=action.event.kind is EventKind.CORDON_STARTED,
        ),
    )


def _unpark(action: _Action) -> Outcome:
    """End the park, or restore its former reason and expiry if the action only changed those."""
    if action.former.was_parked and not _has_expired(action.former.until_ms, action.command):
        txn, shard = action.txn, action.txn.shard(action.event.shard or "")
        if txn.records_details and shard and shard.is_parked_by_operator:
            parks.change(txn, shard, _former_park(action), note=action.former.note)
            return Applied(resource=shard.key)
        return _park(action)
    return parks.unpark(
        action.txn,
        UnparkShard(**action.common, key=action.event.shard or "", reason=action.command.reason),
    )


def _park(action: _Action) -> Outcome:
    if _has_expired(action.former.until_ms, action.command):
        return _refuse_expired(action.event)
    return parks.park(action.txn, _former_park(action))


def _former_park(action: _Action) -> ParkShard:
    return ParkShard(
        **action.common,
        key=action.event.shard or "",
        note=action.command.reason or action.former.note,
        until_ms=action.former.until_ms,
    )


def _restore_pin(action: _Action) -> Outcome:
    """Restore the previous pin, or unpin if there was none."""
    if action.former.pin is None:
        return shards.unpin(
            action.txn,
            UnpinShard(**action.common, key=action.event.shard or "", reason=action.command.reason),
        )
    if _has_expired(action.former.until_ms, action.command):
        return _refuse_expired(action.event)
    return shards.pin(
        action.txn,
        PinShard(
            **action.common,
            key=action.event.shard or "",
            executor=action.former.pin,
            note=action.former.note,
            until_ms=action.former.until_ms,
        ),
    )


def _move_back(action: _Action) -> Outcome:
    """Return the shard to its previous owner, aborting the handoff if it is still in progress."""
    shard = action.txn.shard(action.event.shard or "")
    if action.event.executor is None:
        return Refused(Reason.CONFLICT, f"nobody owned {action.event.shard!r} before it was moved")
    if shard is not None and _is_in_progress(shard, action.event):
        action.txn.emit(
            EventKind.MOVE_ORDERED,
            action.command.at_ms,
            shard=shard,
            executor=shard.target,
            target=shard.executor,
            by=action.command.by,
            reason=action.command.reason,
            former=action.former,
        )
        handoffs.return_to_owner(
            action.txn, shard, action.command.at_ms, why="the move was taken back"
        )
        return Applied(resource=shard.key)
    if shard is not None and shard.executor != action.event.target:
        where = f"on {shard.executor!r}" if shard.executor else shard.state
        return Refused(
            Reason.CONFLICT, f"{shard.key!r} is {where} by now, not on {action.event.target!r}"
        )
    return handoffs.move(
        action.txn,
        MoveShard(
            **action.common,
            key=action.event.shard or "",
            target=action.event.executor,
            reason=action.command.reason,
        ),
    )


def _restore_pause(action: _Action) -> Outcome:
    """Restore the previous pause, or resume if there was none."""
    pause = action.former.pause
    if pause is not None and not _has_expired(pause.until_ms, action.command):
        return admin.pause(
            action.txn,
            PauseBalancer(
                **action.common,
                reason=action.command.reason or pause.reason,
                until_ms=pause.until_ms,
            ),
        )
    if action.event.kind is EventKind.BALANCER_RESUMED:
        return _refuse_expired(action.event)
    return admin.resume(action.txn, ResumeBalancer(**action.common, reason=action.command.reason))


def _restore_policy(action: _Action) -> Outcome:
    return admin.set_policy(
        action.txn,
        SetPolicy(
            **action.common,
            policy=action.former.policy or action.txn.base.info.policy,
            expected_version=action.former.policy_version + 1,
            reason=action.command.reason,
        ),
    )


def _is_in_progress(shard: Shard, event: Event) -> bool:
    return (
        shard.state in HANDOFF_STATES
        and shard.fate is None
        and (shard.executor, shard.target) == (event.executor, event.target)
    )


_INVERSES: Final[dict[EventKind, Callable[[_Action], Outcome]]] = {
    EventKind.DRAIN_STARTED: _end_drain,
    EventKind.DRAIN_ENDED: _start_drain,
    EventKind.CORDON_STARTED: _end_cordon,
    EventKind.CORDON_ENDED: _start_cordon,
    EventKind.SHARD_PARKED: _unpark,
    EventKind.SHARD_UNPARKED: _park,
    EventKind.SHARD_PINNED: _restore_pin,
    EventKind.SHARD_UNPINNED: _restore_pin,
    EventKind.MOVE_ORDERED: _move_back,
    EventKind.BALANCER_PAUSED: _restore_pause,
    EventKind.BALANCER_RESUMED: _restore_pause,
    EventKind.POLICY_CHANGED: _restore_policy,
}


def _target(event: Event) -> tuple[TargetKind, str]:
    if event.zone is not None:
        return TargetKind.ZONE, event.zone
    if event.host is not None:
        return TargetKind.HOST, event.host
    return TargetKind.EXECUTOR, event.executor or ""


def _has_expired(until_ms: int | None, command: UndoAction) -> bool:
    return until_ms is not None and until_ms <= command.at_ms


def _refuse_expired(event: Event) -> Refused:
    return Refused(
        Reason.CONFLICT, f"what event {event.id} ({event.kind}) ended would be over by now"
    )
