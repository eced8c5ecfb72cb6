"""Rules that assign shards and move them between executors.

A handoff goes from `owned` through `preparing` (only with warm-up) and `releasing` to `owned` under
a new epoch, one commit per step. An owner is replaced only after it acknowledges the stop, or after
the leader has seen its lease expire.
"""

from collections.abc import Sequence
from typing import Final

from coordinator.core.commands import (
    AbortHandoffs,
    Acknowledge,
    Applied,
    AssignShards,
    FailedStop,
    FinishOverdue,
    MarkOverdue,
    MoveShard,
    Outcome,
    Reason,
    Refused,
    StartHandoffs,
)
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.actions import UndoState
from coordinator.core.model.events import EventKind, StopFailure
from coordinator.core.model.shard import (
    HANDOFF_STATES,
    VACANT,
    Cause,
    Fate,
    Shard,
    ShardState,
    Strike,
    StrikeKind,
)
from coordinator.core.model.types import Claim, CloseCause
from coordinator.core.rules import clean_stops, wakes
from coordinator.core.rules.failed_stops import emit_failed_stop
from coordinator.core.rules.poison import add_strike
from coordinator.core.state.transaction import Transaction

ABORTED_BY_LEADER: Final = "its time is over, or its target closed"


def assign(txn: Transaction, command: AssignShards) -> Outcome:
    """Assign vacant shards, skipping placements that are no longer valid."""
    assigned: list[tuple[Shard, str]] = []
    for placement in command.placements:
        shard = txn.shard(placement.key)
        if shard is None or shard.state is not VACANT or shard.marks.reserved is not None:
            continue
        if txn.admit(shard, placement.executor):
            is_imported = shard.previous and placement.executor == shard.imported_owner
            cause = Cause.IMPORTED if is_imported else command.cause
            txn.grant(shard, placement.executor, cause, command.at_ms)
            assigned.append((shard, placement.executor))
    if assigned:
        _emit_placed(txn, assigned, command.cause, command.at_ms)
    return Applied(count=len(assigned))


def _emit_placed(
    txn: Transaction, assigned: Sequence[tuple[Shard, str]], cause: Cause, at_ms: int, by: str = ""
) -> None:
    """Emit a single event for all placements of a command."""
    shard, target = assigned[0]
    is_one_target = all(executor == target for _, executor in assigned)
    txn.emit(
        EventKind.SHARDS_PLACED,
        at_ms,
        shard=txn.shard(shard.key) if len(assigned) == 1 else None,
        target=target if is_one_target else None,
        cause=cause,
        by=by,
        count=len(assigned),
    )


def start(txn: Transaction, command: StartHandoffs) -> Outcome:
    """Start handoffs, skipping moves that are no longer valid."""
    count = 0
    for handoff in command.moves:
        shard = txn.shard(handoff.key)
        if shard is None or shard.state is not ShardState.OWNED or shard.epoch != handoff.epoch:
            continue
        if shard.pin is not None and shard.pin != handoff.target and handoff.cause is Cause.BALANCE:
            continue
        if handoff.target == shard.executor or not txn.admit(shard, handoff.target):
            continue
        begin(txn, shard, handoff.target, handoff.cause, command.at_ms, note=handoff.note)
        count += 1
    return Applied(count=count)


def begin(
    txn: Transaction, shard: Shard, target: str, cause: Cause, at_ms: int, *, note: str = ""
) -> None:
    """Start one handoff."""
    txn.emit(
        EventKind.HANDOFF_STARTED,
        at_ms,
        shard=shard,
        executor=shard.executor,
        target=target,
        cause=cause,
        detail=note,
    )
    warmup = txn.base.info.policy.handoff.warmup
    state = ShardState.PREPARING if warmup else ShardState.RELEASING
    txn.put(shard.replace(state=state, target=target, next_cause=cause))


def move(txn: Transaction, command: MoveShard) -> Outcome:
    """Start an operator's move, or refuse it with the reason."""
    shard = txn.shard(command.key)
    if shard is None:
        return Refused(Reason.SHARD_NOT_FOUND, f"no shard {command.key!r}")
    if shard.fate is not None:
        return Refused(Reason.SHARD_PARKED, f"shard {command.key!r} is {shard.fate}")
    if txn.executor(command.target) is None:
        return Refused(Reason.EXECUTOR_NOT_FOUND, f"no executor {command.target!r}")
    if command.target in (shard.target, shard.executor) and (
        shard.state is ShardState.OWNED or shard.target == command.target
    ):
        return Applied(resource=command.key)
    if txn.base.info.window is not None:
        return Refused(
            Reason.RECOVERING, "nothing is moved while executors say what they hold from before"
        )
    if not txn.accepts(command.target):
        return Refused(
            Reason.CONFLICT,
            f"executor {command.target!r} takes no shards: it is closed to new ones",
        )
    if shard.pin is not None and shard.pin != command.target:
        return Refused(Reason.CONFLICT, f"shard {command.key!r} is pinned to {shard.pin!r}")
    if shard.state in HANDOFF_STATES:
        return Refused(Reason.CONFLICT, f"shard {command.key!r} is being moved already")
    if obstacle := txn.take_room(shard, command.target):
        return Refused(Reason.CONFLICT, obstacle)
    txn.emit(
        EventKind.MOVE_ORDERED,
        command.at_ms,
        shard=shard,
        executor=shard.executor,
        target=command.target,
        by=command.by,
        reason=command.reason,
        former=UndoState(),
    )
    if shard.state is ShardState.VACANT:
        txn.grant(shard, command.target, Cause.OPERATOR, command.at_ms)
        _emit_placed(txn, [(shard, command.target)], Cause.OPERATOR, command.at_ms)
    else:
        begin(txn, shard, command.target, Cause.OPERATOR, command.at_ms)
    return Applied(resource=command.key)


def abort(txn: Transaction, command: AbortHandoffs) -> Outcome:
    """Cancel the handoffs whose epochs still match."""
    count = 0
    for claim in command.claims:
        shard = _in_handoff(txn, claim)
        if shard is not None and shard.fate is None:
            return_to_owner(txn, shard, command.at_ms, why=command.why or ABORTED_BY_LEADER)
            count += 1
    return Applied(count=count)


def return_to_owner(txn: Transaction, shard: Shard, at_ms: int, *, why: str) -> None:
    """Cancel a handoff. If the owner was already asked to stop, it gets a new epoch."""
    txn.emit(
        EventKind.HANDOFF_ABORTED,
        at_ms,
        shard=shard,
        executor=shard.executor,
        target=shard.target,
        cause=shard.next_cause or "",
        detail=why,
    )
    if shard.state is ShardState.PREPARING:
        txn.put(shard.replace(state=ShardState.OWNED, target=None, next_cause=None))
    else:
        # A shard in a handoff always has an owner; see `check_shard`.
        txn.grant(shard, shard.executor or "", shard.cause, at_ms)


def mark_overdue(txn: Transaction, command: MarkOverdue) -> Outcome:
    """Exclude these shards from their owners' lease renewals."""
    count = 0
    for claim in command.claims:
        shard = _in_handoff(txn, claim)
        if shard is not None and shard.state is ShardState.RELEASING and not shard.overdue:
            txn.put(shard.replace(overdue=True))
            txn.emit(
                EventKind.HANDOFF_OVERDUE,
                command.at_ms,
                shard=shard,
                executor=shard.executor,
                target=shard.target,
                cause=shard.next_cause or "",
            )
            count += 1
    return Applied(count=count)


def finish_overdue(txn: Transaction, command: FinishOverdue) -> Outcome:
    """Complete overdue handoffs whose shard leases have expired."""
    count = 0
    for claim in command.claims:
        shard = _in_handoff(txn, claim)
        if shard is not None and shard.overdue:
            txn.unsaved.append((shard.executor or "", shard.key))
            if command.records_failures:
                stop = FailedStop(shard.key, shard.epoch, StopFailure.LATE)
                emit_failed_stop(txn, shard.executor, stop, command.at_ms)
            complete(txn, shard, command.at_ms)
            count += 1
    return Applied(count=count)


def complete(txn: Transaction, shard: Shard, at_ms: int) -> None:
    """Grant a shard to its handoff target, or free it. Its owner must be unable to act."""
    cause = shard.next_cause or (Cause.PLACED if shard.is_ending else Cause.OPERATOR)
    if shard.fate is None and shard.target is not None and txn.admit(shard, shard.target):
        txn.grant(shard, shard.target, cause, at_ms)
    else:
        txn.free(shard, cause)
    if shard.is_ending:
        return  # `SHARDS_ENDED` covers its whole batch
    after = txn.shard(shard.key)
    txn.emit(
        EventKind.HANDOFF_FINISHED,
        at_ms,
        shard=after or shard,
        executor=shard.executor,
        target=None if after is None else after.executor,
        cause=cause,
        detail=Fate.RETIRED if after is None else after.state,
    )


def acknowledge(txn: Transaction, command: Acknowledge) -> Outcome:
    """Apply an executor's acknowledgements. Stale and repeated ones have no effect."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation or record.evicted:
        cause = txn.base.closed.get((command.executor, command.incarnation), CloseCause.EXPIRED)
        return incarnation_closed(command.executor, command.incarnation, cause)
    if record.predecessor is not None:
        # A waiting successor cannot acknowledge for its predecessor.
        return Applied()
    clean_stops.confirm(txn, command.executor, command.clean_stops)
    wakes.acknowledge(txn, command)
    count = 0
    for claim in command.released:
        shard = _in_handoff(txn, claim)
        if shard is None or shard.executor != command.executor:
            continue
        if shard.state is ShardState.RELEASING:
            complete(txn, shard, command.at_ms)
            count += 1
    for claim in command.prepared:
        shard = _in_handoff(txn, claim)
        if shard is None or shard.target != command.executor:
            continue
        if shard.state is ShardState.PREPARING:
            _handle_prepared(txn, shard, command)
            count += 1
    failed = [claim for claim in command.failed if _handle_failed(txn, claim, command)]
    never_started = set(command.never_started)
    txn.never_started |= {claim.key: claim.epoch for claim in failed if claim.key in never_started}
    return Applied(count=count + len(failed))


def _handle_prepared(txn: Transaction, shard: Shard, command: Acknowledge) -> None:
    """Tell the owner to stop, or abort if the target can no longer receive shards."""
    if txn.admit(shard, command.executor):
        txn.put(shard.replace(state=ShardState.RELEASING, is_warm=True))
    else:
        return_to_owner(txn, shard, command.at_ms, why="the target takes no shards any more")


def _handle_failed(txn: Transaction, claim: Claim, command: Acknowledge) -> bool:
    """Handle a failed start or warm-up. Return whether the report took effect."""
    shard = txn.shard(claim.key)
    if shard is None or shard.epoch != claim.epoch:
        return False
    is_target = shard.state is ShardState.PREPARING and shard.target == command.executor
    if is_target or shard.executor == command.executor:
        txn.emit(
            EventKind.START_FAILED,
            command.at_ms,
            shard=shard,
            executor=command.executor,
        )
    if shard.executor == command.executor:
        if shard.state in HANDOFF_STATES:
            # An owner that could not start the shard has nothing to stop.
            complete(txn, shard, command.at_ms)
        else:
            strike = Strike(
                kind=StrikeKind.FAILED_START, executor=command.executor, at_ms=command.at_ms
            )
            txn.free(add_strike(shard, strike), Cause.FAILED)
        return True
    if is_target:
        return_to_owner(txn, shard, command.at_ms, why="the target could not warm up")
    return is_target


def _in_handoff(txn: Transaction, claim: Claim) -> Shard | None:
    shard = txn.shard(claim.key)
    if shard is None or shard.state not in HANDOFF_STATES or shard.epoch != claim.epoch:
        return None
    return shard


def release_for(
    txn: Transaction, shard: Shard, fate: Fate, *, cause: Cause | None = Cause.OPERATOR
) -> None:
    """Tell the owner to stop a shard that is being parked or retired."""
    txn.put(
        shard.replace(
            state=ShardState.RELEASING,
            target=None,
            is_warm=False,
            fate=fate,
            next_cause=cause,
        )
    )
