"""Sequential models of pins, drains and moves, for the linearizability checker.

The checker (`linearizable.py`) searches for an order of concurrent client operations that explains
all their results. A model tells it which results are possible when operations run one at a time.

Each model takes a state and an operation with its observed result. It returns the next state, or
None if that result is impossible in that state. An `UNKNOWN` result, which the client never
learned, is always possible. The models follow the documented API, not its implementation.

The result of a write is `Applied` or `Refused`. In `Applied`, `resource` names what was acted on,
`created` says whether it is new, and `count` is how many records changed.
"""

from typing import Any, Final, NamedTuple

from coordinator.core.commands import Applied, Outcome, Reason, Refused
from tests.sim.linearizable import UNKNOWN, Operation


class Pinned(NamedTuple):
    """A shard's pin. Each write has a unique note, so a read shows which write it saw."""

    executor: str | None
    note: str


class Owned(NamedTuple):
    """A shard's owner, and the target of its handoff if one is in progress.

    The model cannot predict a new owner's epoch. Until a read has returned it, `is_epoch_known` is
    False and `epoch` is the previous one, which the new epoch must exceed.
    """

    executor: str
    target: str | None
    epoch: int
    is_epoch_known: bool


UNPINNED: Final = Pinned(None, "")


def _may_be(result: Any, expected: Outcome) -> bool:
    return result is UNKNOWN or result == expected


def pin_model(state: Pinned, operation: Operation) -> Pinned | None:
    """Model a shard's pin, with the operations pin(executor, note), unpin() and read()."""
    match operation.name:
        case "pin":
            return Pinned(*operation.argument)
        case "unpin":
            return UNPINNED
        case _:
            return state if operation.result in (UNKNOWN, state) else None


def drain_model(state: str, operation: Operation) -> str | None:
    """Model an executor's drain, with the operations drain(id), undrain(executor) and read().

    The state is the drain's id, or "" if there is none. A repeated drain keeps the first id.
    """
    result = operation.result
    match operation.name:
        case "drain":
            drain_id: str = operation.argument
            expected = Applied(resource=state or drain_id, created=not state)
            return (state or drain_id) if _may_be(result, expected) else None
        case "undrain":
            target: str = operation.argument
            expected = Applied(resource=state or target, count=1 if state else 0)
            return "" if _may_be(result, expected) else None
        case _:
            return state if result in (UNKNOWN, state) else None


def owner_model(state: Owned, operation: Operation) -> Owned | None:
    """Model a shard's owner, with the operations move(target), release(executor, epoch) and read().

    A move starts a handoff. The owner's release, its acknowledgement that it has stopped the shard,
    completes it. A read returns the owner, the target and the epoch.
    """
    match operation.name:
        case "move":
            return _after_move(state, operation)
        case "release":
            return _after_release(state, operation)
        case _:
            return _after_read(state, operation)


def _after_move(state: Owned, operation: Operation) -> Owned | None:
    target, result = operation.argument, operation.result
    is_refusal = isinstance(result, Refused) and result.reason is Reason.CONFLICT
    if state.target is not None and state.target != target:  # another handoff is in progress
        return state if result is UNKNOWN or is_refusal else None
    if result is not UNKNOWN and not isinstance(result, Applied):
        return None
    if target in (state.target, state.executor):  # nothing to do
        return state
    return state._replace(target=target)


def _after_release(state: Owned, operation: Operation) -> Owned | None:
    (executor, epoch), result = operation.argument, operation.result
    # Clients only send epochs that they have read, so an unread epoch cannot match.
    is_current = state.is_epoch_known and (state.executor, state.epoch) == (executor, epoch)
    if not is_current or state.target is None:
        return state if _may_be(result, Applied(count=0)) else None
    if not _may_be(result, Applied(count=1)):
        return None
    return Owned(state.target, None, state.epoch, is_epoch_known=False)


def _after_read(state: Owned, operation: Operation) -> Owned | None:
    if operation.result is UNKNOWN:
        return state
    executor, target, epoch = operation.result
    is_possible = epoch == state.epoch if state.is_epoch_known else epoch > state.epoch
    if (executor, target) != (state.executor, state.target) or not is_possible:
        return None
    return Owned(executor, target, epoch, is_epoch_known=True)
