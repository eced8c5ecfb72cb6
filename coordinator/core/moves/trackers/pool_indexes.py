"""The leader's indexes for pools and ceilings. None of them exists in a namespace without limits.

Shards may wait for days. The indexes let a step find the ones that fit without reading the others.
"""

from bisect import bisect_right, insort
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.moves.trackers.idle_offers import IdleOffer
from coordinator.core.moves.trackers.move_search import MoveSearch
from coordinator.core.state.indexes import index_add, index_remove
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits

SCANNED_MAX: Final = 2_000
"""Shards indexed per step after an election or a change of the pools, in a few milliseconds."""

MEMORY_TOLERANCE: Final = 0.05
"""A shard's memory is replicated again once it has changed by more than this fraction."""


class UnassignedShards:
    """Unassigned shards of one pool, ordered by memory."""

    def __init__(self) -> None:
        self.sizes: list[int] = []
        """The distinct memory values, ascending."""
        self._by_size: dict[int, dict[str, None]] = {}
        self._size_of: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._size_of)

    def __contains__(self, key: str) -> bool:
        return key in self._size_of

    def add(self, key: str, size: int) -> None:
        """Add a shard that is not present."""
        if size not in self._by_size:
            insort(self.sizes, size)
        index_add(self._by_size, size, key)
        self._size_of[key] = size

    def discard(self, key: str) -> None:
        """Remove a shard if it is present."""
        size = self._size_of.pop(key, None)
        if size is not None:
            index_remove(self._by_size, size, key)
            if size not in self._by_size:
                del self.sizes[bisect_right(self.sizes, size) - 1]

    def up_to(self, size: float) -> Iterator[str]:
        """Yield the shards with at most this much memory, largest first."""
        for index in reversed(range(bisect_right(self.sizes, size))):
            yield from self._by_size[self.sizes[index]]

    def above(self, size: float) -> Iterator[str]:
        """Yield the shards with more memory than this, smallest first."""
        for index in range(bisect_right(self.sizes, size), len(self.sizes)):
            yield from self._by_size[self.sizes[index]]

    def smallest_above(self, size: float) -> tuple[int, str]:
        """Return the memory and key of the smallest shard with more than this. One must exist."""
        found = self.sizes[bisect_right(self.sizes, size)]
        return found, next(iter(self._by_size[found]))

    def counts(self) -> dict[int, int]:
        """Count the shards by their memory."""
        return {size: len(keys) for size, keys in self._by_size.items()}

    def count_above(self, size: float) -> int:
        """Count the shards with more memory than this."""
        larger = self.sizes[bisect_right(self.sizes, size) :]
        return sum(len(self._by_size[other]) for other in larger)


class PoolIndex:
    """Lists each pool's unassigned shards, and its shards that run in another pool."""

    def __init__(self, namespace: NamespaceState) -> None:
        self._pools = namespace.pools
        self._memory = namespace.memory.by_key
        self._default_memory = namespace.info.policy.default_shard_memory
        self.unassigned: dict[tuple[str, str], UnassignedShards] = {}
        """By pool and, for imported shards, the executor that they prefer (otherwise "")."""
        self.outside: dict[str, dict[str, None]] = {pool: {} for pool in self._pools.names}
        self._pool_by_executor: dict[str, str] = {}
        self._unread: list[Collection[str]] = [
            *namespace.placeable.parts,
            *namespace.imported.values(),
        ]
        self._reading: list[str] = []
        namespace.add_observer(self)

    @property
    def is_complete(self) -> bool:
        """Whether all existing shards have been read."""
        return not (self._unread or self._reading)

    def matches(self, namespace: NamespaceState) -> bool:
        """Whether the index was built for the current policy."""
        default_memory = namespace.info.policy.default_shard_memory
        return self._pools is namespace.pools and self._default_memory == default_memory

    def advance(self, namespace: NamespaceState) -> None:
        """Notice executors that joined or changed pool, and read the next slice of shards."""
        if self._pools.pools:
            known, records = self._pool_by_executor, namespace.executors.values()
            current = self._pool_by_executor = {r.id: namespace.pool_of(r) for r in records}
            self._unread += (
                namespace.owned(name) for name, pool in current.items() if known.get(name) != pool
            )
        while self._unread and len(self._reading) < SCANNED_MAX:
            self._reading += self._unread.pop()
        for key in self._reading[-SCANNED_MAX:]:
            shard = namespace.shards.get(key)
            self.before_change(key, shard, shard)
        del self._reading[-SCANNED_MAX:]

    def before_change(self, key: str, old: Shard | None, new: Shard | None) -> None:
        """Index a shard's new record."""
        pool = self._pools.of_key(key)
        if old is not None and (group := (pool, _imported_for(old))) in self.unassigned:
            self.unassigned[group].discard(key)
            if not self.unassigned[group]:
                del self.unassigned[group]
        self.outside[pool].pop(key, None)
        if new is None:
            return
        if new.state is ShardState.VACANT and new.reserved is None:
            shards = self.unassigned.setdefault((pool, _imported_for(new)), UnassignedShards())
            shards.add(key, self._memory.get(key, self._default_memory))
        elif self._pool_by_executor.get(new.executor or "", pool) != pool:
            self.outside[pool][key] = None


def _imported_for(shard: Shard) -> str:
    return (shard.imported_owner and shard.preferred) or ""


@dataclass(slots=True)
class LimitTracker:
    """The soft state of one namespace's pools and ceilings."""

    index: PoolIndex | None = None
    next_search_at: float = -inf
    """When to look again for shards that violate a limit."""
    next_repack_at: float = -inf
    """When to try again to make room for a waiting shard."""
    move_search: MoveSearch = field(default_factory=MoveSearch)
    unrecorded: dict[str, int] = field(default_factory=dict)
    """Reported memory that is not replicated yet, by shard key."""
    next_record_at: float = -inf
    outgrown: set[str] = field(default_factory=set)
    """The shards whose last report alone exceeded their owner's memory ceiling."""
    next_reset_check_at: float = -inf
    next_reset_at: float = inf
    """When to reset the memory of one more shard that fits nowhere."""
    offers: dict[str, IdleOffer] = field(default_factory=dict)
    """By executor."""
    ending_since: dict[tuple[str, int], float] = field(default_factory=dict)
    """By key and epoch, when each shard that is being retired was first counted as a free place."""
    refused_at: float = -inf
    """When a lookup last could not create its shard, because the namespace was full."""
    full_pools: Collection[str] = ()
    """The pools that lack room for a shard, as of `full_pools_at`."""
    full_pools_at: float = -inf

    @property
    def is_indexing(self) -> bool:
        """Whether the index needs another step."""
        return self.index is not None and not self.index.is_complete

    def idle_shards(self, executors: Iterable[str], now: float) -> int:
        """Return how many shards these executors would end to make room."""
        offers = filter(None, map(self.offers.get, executors))
        return sum(offer.count for offer in offers if offer.is_known(now))

    def update(self, namespace: NamespaceState) -> None:
        """Create, advance or drop the index, and forget the offers of executors that are gone."""
        for name in self.offers.keys() - namespace.executors.keys() if self.offers else ():
            del self.offers[name]
        if not namespace.has_limits:
            self.index = None
            return
        if self.index is None or not self.index.matches(namespace):
            self.index = PoolIndex(namespace)
        self.index.advance(namespace)

    def record_memory(
        self, namespace: NamespaceState, executor: str, sizes: Mapping[str, int]
    ) -> None:
        """Queue the changed sizes of the executor's own shards."""
        owned, recorded = namespace.owned(executor), namespace.memory.by_key
        if not (owned and namespace.has_limits):
            return
        ceiling = live_limits(namespace).usage[executor].max_memory
        for key in filter(owned.__contains__, sizes):
            (self.outgrown.add if sizes[key] > ceiling else self.outgrown.discard)(key)
            old = recorded.get(key)
            if old is None or abs(sizes[key] - old) > MEMORY_TOLERANCE * old:
                self.unrecorded[key] = sizes[key]
