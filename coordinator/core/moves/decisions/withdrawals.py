"""Decides which moves are withdrawn, instead of waiting for the running work of their shard."""

from collections.abc import Container, Mapping
from types import MappingProxyType
from typing import Final

from coordinator.core.model.actions import Target, targets_of
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import Executor, ExecutorStatus, TargetKind
from coordinator.core.rules.expiry import EXPIRED
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room

TARGET_CLOSED: Final = "its target takes no shards any more"
_WAITED: Final = "while the move waited for running work"
_OPTIONAL: Final = "the move is not needed, and would interrupt running work"


def why_withdraw(
    namespace: NamespaceState,
    shard: Shard,
    cut_off: Container[str] = (),
    ended_drains: Mapping[Target, Event] = MappingProxyType({}),
) -> str:
    """Why a waiting move is optional, has lost its reason, or cannot reach its target.

    It is empty if the move goes on. If the shard must still move, a later step starts another move,
    for which the time limit of the running work can start again.
    `ended_drains` has the events of the drains that have ended during the move.
    """
    owner = namespace.executors[shard.executor or ""]
    if owner.profile.status is ExecutorStatus.LEAVING or owner.predecessor or owner.evicted:
        return ""  # it stops the shard in any case
    if not namespace.accepts(namespace.executors[shard.target or ""]):
        return TARGET_CLOSED
    if shard.next_cause is Cause.BALANCE:
        return "balancing never interrupts running work"
    if not _has_lost_its_reason(namespace, shard, owner, cut_off):
        return ""
    if shard.pin == owner.id:
        return f"the shard was pinned to its owner {_WAITED}"
    if shard.next_cause is Cause.PIN:
        return f"the shard's pin was removed or changed {_WAITED}"
    end = next(filter(None, map(ended_drains.get, targets_of(owner))), None)
    if shard.next_cause is Cause.DRAIN and end is not None:
        ending = "the drain expired" if end.cause == EXPIRED else "its owner was undrained"
        return f"{ending} {_WAITED}"
    return _OPTIONAL


def _has_lost_its_reason(
    namespace: NamespaceState, shard: Shard, owner: Executor, cut_off: Container[str]
) -> bool:
    is_drained = owner.id in cut_off or (namespace.is_draining(owner) and shard.pin != owner.id)
    match shard.next_cause:
        case Cause.OPERATOR:
            return shard.pin == owner.id
        case Cause.PIN:
            return not is_drained and shard.pin != shard.target
        case Cause.LIMIT:
            return not is_drained and not _lacks_room(namespace, shard.key, owner.id)
        case _:
            return not is_drained


def drains_ended_since(namespace: NamespaceState, since_ms: float) -> dict[Target, Event]:
    """The events of the drains that have ended since this time, by target."""
    return {
        (kind, name): event
        for event in namespace.events.rare
        if event.kind is EventKind.DRAIN_ENDED and event.at_ms >= since_ms
        for kind, name in zip(TargetKind, (event.executor, event.host, event.zone), strict=True)
        if name
    }


def _lacks_room(namespace: NamespaceState, key: str, owner: str) -> bool:
    """Whether the shard is outside its pool or above a ceiling, or another may need its room."""
    room = current_room(namespace)
    return room is not None and (
        namespace.unassigned_count > 0
        or room.usage(owner).is_over
        or not room.serves(owner, namespace.pools.of_key(key))
    )
