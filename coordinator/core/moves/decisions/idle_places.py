"""Chooses the executors that end idle shards, because other shards need their places.

Only an executor knows which of its shards are idle, and only the leader knows whether a shard
waits. An executor that kept some places free by itself would end shards that nobody has displaced,
so a fleet whose shards fit exactly would load them again and again. Executors therefore offer their
idle shards, and the leader takes as many as places are lacking, the least recently used first.
A stop can fail and lose state, so `FailedMoves` limits how many it takes at once.

The offer is a request that the leader holds, because waiting for a heartbeat's response would delay
each new key. The leader ends no shard itself, because it may be in use again.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from heapq import nsmallest
from itertools import chain, filterfalse, islice
from math import inf
from typing import Final

from coordinator.core.model.eligibility import Room
from coordinator.core.model.pools import DEFAULT_POOL
from coordinator.core.model.shard import Fate
from coordinator.core.moves.decisions.required_moves import sources_of_moves
from coordinator.core.moves.trackers.idle_offers import SLOW_STOP_S
from coordinator.core.moves.trackers.pool_indexes import PoolIndex
from coordinator.core.placement.backoffs import open_names
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import accepting, live_limits
from coordinator.core.tracking.soft_state import SoftState

_FULL_POOLS_S: Final = 0.25  # finding them reads every executor, so heartbeats share the result


def take_idle_shards(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, int]:
    """Take from the open offers, and return how many shards each chosen executor must end."""
    index, offers = soft.limits.index, soft.limits.offers
    sources, failed = sources_of_moves(namespace, soft), soft.balancer.failed_moves
    failed.review(namespace, now)
    failed.record_waiting(
        namespace.unassigned_count + sum(len(namespace.owned(s)) for s in sources)
    )
    if index is None or not (index.unassigned or sources):
        return {}
    room, targets = Room(live_limits(namespace)), open_names(namespace, soft, now)
    taken, slow_stops = Counter[str](), _slow_stops(namespace, soft, now)
    unreported = sum(offer.ending(now) for offer in offers.values())
    allowed = failed.allowed_early_ends(now, unreported=unreported, slow=slow_stops.total())
    for executors, pools in _groups(room, targets, sources):
        offered = [
            (offer.received_at - idle_s, name)
            for name in executors
            if (offer := offers.get(name)) is not None and offer.is_open
            for idle_s in offer.idle_s
        ]
        spare = sum(
            (room.usage(name).max_shards if name in targets else 0)
            - _staying(namespace, soft, name, now)
            - slow_stops[name]
            for name in executors
        )
        if offered and spare < inf:
            ready = soft.failures.ready(_unassigned(index, pools), now)
            waiting = sum(1 for _ in islice(ready, max(0, int(spare)) + len(offered)))
            count = min(waiting - int(spare), allowed - taken.total())
            taken.update(name for _, name in nsmallest(count, offered))
    for name, count in taken.items():
        offers[name].take(count, now)
    return dict(taken)


def needs_room(namespace: NamespaceState, soft: SoftState, executor: str, now: float) -> bool:
    """Whether another shard waits for a place that the executor could free, and does not offer."""
    limits, record = soft.limits, namespace.executors[executor]
    if now <= limits.refused_at + namespace.info.policy.heartbeat_interval_s:
        return True
    if limits.index is None or limits.idle_shards([executor], now):
        return False
    room = Room(live_limits(namespace))
    if now >= limits.full_pools_at + _FULL_POOLS_S:
        limits.full_pools = _full_pools(namespace, soft, limits.index, room)
        limits.full_pools_at = now
    pools = limits.full_pools
    return namespace.is_eligible(record) and any(room.serves(executor, pool) for pool in pools)


def _full_pools(
    namespace: NamespaceState, soft: SoftState, index: PoolIndex, room: Room
) -> set[str]:
    """Return the pools with a shard that is unassigned or must move, and that fits nowhere."""
    keys = [key for shards in index.unassigned.values() for key in islice(shards.up_to(inf), 1)]
    for name in sources_of_moves(namespace, soft):
        keys += islice(filterfalse(namespace.in_flight.__contains__, namespace.owned(name)), 1)
    if not keys:
        return set()
    fits, pool_of = room.largest_fits(accepting(namespace)), namespace.pools.of_key
    return {pool_of(key) for key in keys if room.limits.memory_of(key) > fits[pool_of(key)]}


def _slow_stops(namespace: NamespaceState, soft: SoftState, now: float) -> Counter[str]:
    """By executor, count the ending shards whose places are no longer worth waiting for."""
    shards = namespace.shards.get_all(namespace.in_flight)
    owners = {(s.key, s.epoch): s.executor for s in shards if s.fate is Fate.RETIRED and s.executor}
    since = {stop: soft.limits.ending_since.get(stop, now) for stop in owners}
    soft.limits.ending_since = since
    return Counter(owners[stop] for stop, at in since.items() if now - at >= SLOW_STOP_S)


def _groups(
    room: Room, targets: Collection[str], sources: Collection[str]
) -> Iterator[tuple[list[str], set[str]]]:
    """For each pool with an open executor, yield the executors and pools that compete for it."""
    served = {room.usage(name).pool for name in targets}
    executors = sorted({*targets, *sources})
    for pool in sorted(served):
        pools = {pool}
        if pool == (DEFAULT_POOL if DEFAULT_POOL in served else min(served)):
            pools.update(
                other
                for other in room.limits.pools.names
                if other in room.limits.unrestricted and other not in served
            )
        yield [name for name in executors if room.usage(name).pool in pools], pools


def _staying(namespace: NamespaceState, soft: SoftState, executor: str, now: float) -> int:
    """Return the executor's number of shards after the moves and ends that have begun."""
    offer = soft.limits.offers.get(executor)
    leaving = len(namespace.outgoing(executor)) + (0 if offer is None else offer.ending(now))
    return len(namespace.owned(executor)) + len(namespace.incoming(executor)) - leaving


def _unassigned(index: PoolIndex, pools: Collection[str]) -> Iterator[str]:
    groups = (shards for (pool, _), shards in index.unassigned.items() if pool in pools)
    return chain.from_iterable(shards.up_to(inf) for shards in groups)
