"""Frees memory on one executor for a waiting shard that fits in its pool's free memory in total.

Only smaller shards move, so a shard never gives way to the one that it displaced.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from heapq import nlargest
from typing import Final

from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.model.eligibility import Room
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart, Placement
from coordinator.core.moves.decisions.required_moves import (
    REQUIRED_CAUSES,
    SEARCH_INTERVAL_S,
    SEARCHED_SHARDS_PER_S,
)
from coordinator.core.moves.trackers.pool_indexes import PoolIndex
from coordinator.core.placement.backoffs import open_names
from coordinator.core.placement.executor_choice import choose_executors
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.placement.imported_shards import awaited_executors
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits
from coordinator.core.tracking.in_flight import moves_in_flight
from coordinator.core.tracking.soft_state import SoftState

EXECUTORS_TRIED: Final = 4
"""Per waiting shard, those with the most free memory."""

SHARDS_TRIED: Final = 128
"""Per executor, its largest shards that fit elsewhere. That many moves fit in one command."""

_NOTE: Final = "it makes room for a larger shard that waits"


def plan_repacking(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Handoffs that make room for one waiting shard. Balancing waits until they have ended."""
    index = soft.limits.index
    if index is None or not index.unassigned or now < soft.limits.next_repack_at:
        return []
    soft.limits.next_repack_at = now + SEARCH_INTERVAL_S
    room = Room(live_limits(namespace))
    keys = [*_oversized(namespace, index, room, open_names(namespace, soft, now), at_ms)]
    if not keys:
        return []
    if _is_making_room(namespace, soft):
        _postpone_balancing(soft, now)
        return []
    moves = _find_moves(namespace, soft, room, keys, now)
    if not moves:
        soft.limits.next_repack_at += len(namespace.shards) / SEARCHED_SHARDS_PER_S
        return []
    _postpone_balancing(soft, now)
    count = namespace.info.policy.drain_in_flight - moves_in_flight(
        namespace, soft, *REQUIRED_CAUSES
    )
    starts = tuple(
        HandoffStart(key, namespace.shards[key].epoch, target, Cause.LIMIT, note=_NOTE)
        for key, target in ((move.key, move.executor) for move in moves[: max(0, count)])
    )
    command = StartHandoffs(namespace=namespace.info.name, moves=starts, at_ms=at_ms)
    return [command] if starts else []


def _oversized(
    namespace: NamespaceState, index: PoolIndex, room: Room, executors: Iterable[str], at_ms: int
) -> Iterator[str]:
    """Yield the smallest shard of each pool that waits for memory while smaller ones would fit."""
    fits, awaited = room.largest_fits(executors), awaited_executors(namespace, at_ms)
    for (pool, owner), group in sorted(index.unassigned.items()):
        size = next((size for size in group.sizes if size > fits[pool] >= 0), None)
        if size is not None and owner not in awaited:
            yield next(group.up_to(size))


def _is_making_room(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether earlier moves for a limit are waiting or under way."""
    is_waiting = any(s.next_cause is Cause.LIMIT for s in soft.work.waiting_moves(namespace))
    return is_waiting or moves_in_flight(namespace, soft, Cause.LIMIT) > 0


def _postpone_balancing(soft: SoftState, now: float) -> None:
    """Keep the balancer from filling the emptied executor again. The next search renews this."""
    soft.balancer.next_pass_at = max(soft.balancer.next_pass_at, now + 2 * SEARCH_INTERVAL_S)


def _find_moves(
    namespace: NamespaceState, soft: SoftState, room: Room, keys: list[str], now: float
) -> list[Placement]:
    """Return the first moves found that make room for one of the keys on one executor."""
    fleet = replace(build_fleet(namespace, soft, now), room=room)
    for key in keys:
        for executor in _candidates(fleet, room, key):
            if moves := _try_to_clear(namespace, soft, fleet, room, key=key, executor=executor):
                return moves
            room.changed.clear()  # the next trial starts from the real usage
    return []


def _candidates(fleet: Fleet, room: Room, key: str) -> list[str]:
    """Return the executors to make room on; none if the pool lacks memory in total."""
    pool, size = room.limits.pools.of_key(key), room.limits.memory_of(key)
    usages = {name: room.usage(name) for name in fleet.open_executors if room.serves(name, pool)}
    free = {name: usage.max_memory - usage.memory for name, usage in usages.items()}
    if sum(max(0, memory) for memory in free.values()) < size:
        return []
    large_enough = (name for name, usage in usages.items() if usage.max_memory >= size)
    return nlargest(EXECUTORS_TRIED, large_enough, key=free.__getitem__)


def _try_to_clear(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, room: Room, *, key: str, executor: str
) -> list[Placement]:
    """Move the executor's largest shards until the key fits. Returns no moves if it never does.

    Either way, the moves that were tried stay counted in `room`.
    """
    memory_of, pool_of = room.limits.memory_of, room.limits.pools.of_key
    fits = room.largest_fits(fleet.open_executors.keys() - {executor})
    movable = (
        other
        for other in namespace.owned(executor)
        if memory_of(key) > memory_of(other) <= fits[pool_of(other)]
        and other not in namespace.pinned
        and other not in namespace.in_flight
    )
    largest = nlargest(SHARDS_TRIED, movable, key=lambda other: (memory_of(other), other))
    placements = choose_executors(soft, fleet, namespace.shards.get_all(largest), executor)
    placements.sort(key=lambda placement: -memory_of(placement.key))
    for count, placement in enumerate(placements, 1):
        room.remove(placement.key, executor)
        if not room.obstacle(key, executor):
            return placements[:count]
    return []
