"""Decides which moves are withdrawn, instead of waiting for the running work of their shard."""

from collections.abc import Container

from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room


def should_withdraw(namespace: NamespaceState, shard: Shard, cut_off: Container[str] = ()) -> bool:
    """Whether a waiting move is optional, has lost its reason, or cannot reach its target.

    If the shard must still move, a later step starts another move.
    """
    owner = namespace.executors[shard.executor or ""]
    if owner.profile.status is ExecutorStatus.LEAVING or owner.predecessor or owner.evicted:
        return False  # it stops the shard in any case
    if not namespace.accepts(namespace.executors[shard.target or ""]):
        return True
    is_drained = owner.id in cut_off or (namespace.is_draining(owner) and shard.pin != owner.id)
    match shard.next_cause:
        case Cause.BALANCE:
            return True
        case Cause.OPERATOR:
            return shard.pin == owner.id
        case Cause.PIN:
            return not is_drained and shard.pin != shard.target
        case Cause.LIMIT:
            return not is_drained and not _lacks_room(namespace, shard.key, owner.id)
        case _:
            return not is_drained


def _lacks_room(namespace: NamespaceState, key: str, owner: str) -> bool:
    """Whether the shard is outside its pool or above a ceiling, or another may need its room."""
    room = current_room(namespace)
    return room is not None and (
        namespace.unassigned_count > 0
        or room.usage(owner).is_over
        or not room.serves(owner, namespace.pools.of_key(key))
    )
