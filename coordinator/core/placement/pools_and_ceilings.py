"""Replicates shard memory, and selects the shards that pools and ceilings let in or force out."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from math import inf
from typing import Final

from coordinator.core.commands import Command, RecordMemory
from coordinator.core.model.eligibility import Room
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.moves.trackers.pool_indexes import PoolIndex
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.placement.imported_shards import awaited_executors
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import accepting, live_limits
from coordinator.core.tracking.soft_state import SoftState

BATCH_SHARDS: Final = 500
"""Shards per command: 500 keys of 256 bytes fit in a quarter of a log entry."""

RECORD_INTERVAL_S: Final = 1.0
"""Time between commands that are not full."""

RESET_INTERVAL_S: Final = 300.0
"""Time for memory to become free, before a shard is tried where it does not seem to fit."""

OTHER_UNIT_RATIO: Final = 100
"""An amount of memory that exceeds a ceiling by this factor is assumed to be in another unit."""


def plan_memory(namespace: NamespaceState, soft: SoftState, now: float) -> list[Command]:
    """Replicate the next changed sizes. If the command is lost, heartbeats report them again."""
    pending = soft.limits.unrecorded
    if not pending or (len(pending) < BATCH_SHARDS and now < soft.limits.next_record_at):
        return []
    soft.limits.next_record_at = now + RECORD_INTERVAL_S
    sizes = tuple((key, pending.pop(key)) for key in [*islice(pending, BATCH_SHARDS)])
    return [RecordMemory(namespace=namespace.info.name, sizes=sizes)]


def plan_memory_reset(namespace: NamespaceState, soft: SoftState, now: float) -> list[Command]:
    """Reset the memory of unassigned shards that fit nowhere because of their last report.

    Only a running shard reports its memory, so they would wait forever. One that outgrew every
    executor was smaller at its start, and is reset at once. So is a size in another unit, as after
    a rollback from bytes to MB. Others may really need that much, so they are tried one at a time,
    smallest first.
    """
    limits = soft.limits
    if limits.index is None or now < limits.next_reset_check_at:
        return []
    limits.next_reset_check_at = now + RECORD_INTERVAL_S
    limits.outgrown = set(filter(namespace.shards.__contains__, limits.outgrown))
    ceilings = _highest_ceilings(namespace) if limits.index.unassigned else {}
    thresholds = _reset_thresholds(namespace, ceilings) if ceilings else {}
    stalled = [
        (group, thresholds[pool])
        for (pool, _), group in limits.index.unassigned.items()
        if group.sizes[-1] > thresholds.get(pool, inf)
    ]
    if not stalled:
        limits.next_reset_at = inf
        return []
    in_other_unit = (
        key
        for (pool, _), group in limits.index.unassigned.items()
        for key in group.above(OTHER_UNIT_RATIO * ceilings.get(pool, inf))
    )
    keys = [*islice(in_other_unit, BATCH_SHARDS)] or sorted(
        key
        for key in limits.outgrown
        if any(key in group for group, _ in stalled)
        and namespace.memory.by_key.get(key, 0) > ceilings[namespace.pools.of_key(key)]
    )[:BATCH_SHARDS]
    limits.outgrown.difference_update(keys)
    if now >= limits.next_reset_at:
        _, smallest = min(group.smallest_above(threshold) for group, threshold in stalled)
        keys, limits.next_reset_at = keys or [smallest], inf
    limits.next_reset_at = min(limits.next_reset_at, now + RESET_INTERVAL_S)
    return [RecordMemory(namespace=namespace.info.name, reset=tuple(keys))] if keys else []


def _reset_thresholds(namespace: NamespaceState, ceilings: Mapping[str, float]) -> dict[str, float]:
    """By pool, the memory above which an unassigned shard is tried with its memory reset.

    This is the most free memory on one executor, if a reset shard would fit there. Otherwise it is
    the pool's highest ceiling. It is also that while an executor is above its own ceiling, because
    trials must not keep adding to its pool.
    """
    room = Room(live_limits(namespace))
    exceeded = {usage.pool for usage in map(room.usage, namespace.executors) if usage.is_over}
    exceeded |= {pool for pool in ceilings if exceeded and pool in room.limits.unrestricted}
    fits, default = room.largest_fits(accepting(namespace)), room.limits.default_memory
    return {
        pool: ceiling if pool in exceeded or fits[pool] < default else fits[pool]
        for pool, ceiling in ceilings.items()
    }


def _highest_ceilings(namespace: NamespaceState) -> dict[str, float]:
    """By pool with executors, the highest memory ceiling: a larger shard fits on none of them.

    It is at least the default memory, because a reset would not make a smaller shard fit. A pool
    whose shards may run anywhere gets the highest of all.
    """
    limits = live_limits(namespace)
    highest: dict[str, float] = {}
    for usage in map(limits.usage.__getitem__, namespace.executors):
        highest[usage.pool] = max(highest.get(usage.pool, limits.default_memory), usage.max_memory)
    guests = (pool for pool in limits.pools.names if pool in limits.unrestricted)
    return highest | dict.fromkeys(guests, max(highest.values(), default=inf))


def keys_that_fit(
    namespace: NamespaceState, index: PoolIndex, room: Room, executors: Iterable[str], at_ms: int
) -> Iterator[tuple[str, Iterator[str]]]:
    """Yield pools with those of their unassigned shards that fit, without reading the others.

    Shards that leave their empty pool come last, and those with a registered imported owner first.
    """
    fits, awaited = room.largest_fits(executors), awaited_executors(namespace, at_ms)
    groups = sorted(
        (pool in room.limits.unrestricted, owner not in namespace.executors, pool, owner)
        for pool, owner in index.unassigned
        if owner not in awaited
    )
    for _, _, pool, owner in groups:
        yield pool, index.unassigned[pool, owner].up_to(fits[pool])


def has_violations(namespace: NamespaceState, index: PoolIndex, room: Room) -> bool:
    """Whether a shard runs outside its pool, or an executor is above a ceiling."""
    return any(index.outside.values()) or any(
        room.usage(name).is_over for name in namespace.executors
    )


def shards_to_evict(
    namespace: NamespaceState, index: PoolIndex, fleet: Fleet, room: Room, count: int
) -> list[Shard]:
    """Return up to `count` shards that must leave their owners and fit on another executor.

    Shards outside their pool go first, since that may also bring their owners under the ceiling.
    """
    fits = room.largest_fits(fleet.open_executors)
    sources = {executor.name: executor.pool for executor in fleet.executors if executor.is_source}
    outside = (
        shard
        for pool, keys in index.outside.items()
        if fits[pool] >= 0 and pool not in room.limits.unrestricted
        for key in keys
        if room.limits.memory_of(key) <= fits[pool]
        and (shard := namespace.shards[key]).state is ShardState.OWNED
        and shard.executor in sources
        and not room.serves(shard.executor, pool)
    )
    guests_fit = any(fits[pool] >= 0 for pool in fits if pool in room.limits.unrestricted)
    excess = (
        shard
        for name, pool in sources.items()
        if room.usage(name).is_over and (fits[pool] >= 0 or guests_fit)
        for shard in _excess(namespace, room, name, fits)
    )
    return [*islice(outside, count)] or [*islice(excess, count)]


def _excess(
    namespace: NamespaceState, room: Room, executor: str, fits: Mapping[str, float]
) -> Iterator[Shard]:
    """Yield shards until the executor is within its ceilings: largest first, pinned ones last."""
    usage, owned, memory_of = room.usage(executor), namespace.owned(executor), room.limits.memory_of
    for key in owned.keys() & namespace.in_flight.keys():
        usage = usage.plus(-1, -memory_of(key))
    movable = (
        key
        for key in owned
        if memory_of(key) <= fits[namespace.pools.of_key(key)] and key not in namespace.in_flight
    )
    for key in sorted(movable, key=lambda key: (key in namespace.pinned, -memory_of(key), key)):
        if usage.shards > usage.max_shards or (usage.is_over and memory_of(key)):
            usage = usage.plus(-1, -memory_of(key))
            yield namespace.shards[key]
