"""The mutable state of one plan: executor loads, kept sorted by utilisation.

Executors are addressed by index, in `interleave_zones` order, so ties do not depend on input order.
An executor's shards are sorted on first use, because a plan examines few executors.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Container, Iterable, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import compress
from math import fsum, inf

from coordinator.core.model.eligibility import Room
from coordinator.core.planner.model import (
    FleetStats,
    Holdings,
    PlanExecutor,
    ShardHold,
    ShardLoads,
    fleet_stats,
    interleave_zones,
)


@dataclass(slots=True)
class MovableShards:
    """An executor's movable shards as parallel lists, sorted by load and then key."""

    loads: list[float] = field(default_factory=list)
    keys: list[str] = field(default_factory=list)
    least_memory: int = 0
    """A lower bound on the memory of each shard."""
    _subsets: dict[str | None, MovableShards] = field(default_factory=dict)
    """By executor, the shards that are not banned from it. Under None, the unconnected ones."""

    def unconnected(self, connected: Container[str]) -> MovableShards:
        """Return the shards that are not in `connected`. Cached."""
        return self._subset(None, (key not in connected for key in self.keys))

    def unbanned(self, target: str, bans: Mapping[str, Container[str]]) -> MovableShards:
        """Return the shards that are not banned from the target. Cached."""
        return self._subset(target, (target not in bans.get(key, ()) for key in self.keys))

    def _subset(self, name: str | None, is_kept: Iterable[bool]) -> MovableShards:
        if name not in self._subsets:
            kept = list(is_kept)
            self._subsets[name] = MovableShards(
                [*compress(self.loads, kept)], [*compress(self.keys, kept)], self.least_memory
            )
        return self._subsets[name]

    def position(self, key: str, load: float) -> int:
        """Return the index at which the shard is, or would be."""
        first, end = bisect_left(self.loads, load), bisect_right(self.loads, load)
        return bisect_left(self.keys, key, first, end)

    def remove(self, key: str, load: float) -> None:
        """Remove a shard if it is in the lists."""
        index = self.position(key, load)
        if index < len(self.keys) and self.keys[index] == key:
            del self.loads[index], self.keys[index]
            for subset in self._subsets.values():
                subset.remove(key, load)


def is_free(hold: ShardHold | None) -> bool:
    """Whether a shard has no hold. This is the default test for movable shards."""
    return hold is None


class WorkingState:
    """Loads, rankings and movable shards of the executors that take part in a plan."""

    def __init__(self, executors: Iterable[PlanExecutor], holdings: Holdings) -> None:
        """Include the open executors, and the sources that own shards. Ignore all others."""
        self.executors: list[PlanExecutor] = []
        self.shard_loads: list[ShardLoads] = []
        for executor in interleave_zones(executors):
            owned = holdings.by_executor.get(executor.name, ShardLoads())
            if executor.is_open or (executor.is_source and owned.keys):
                self.executors.append(executor)
                self.shard_loads.append(owned)
        self.holdings = holdings
        self.room = None if holdings.limits is None else Room(holdings.limits)
        """A move takes room on its target. It frees none until its handoff is complete."""
        self.capacities = [executor.capacity for executor in self.executors]
        self.loads = [owned.total for owned in self.shard_loads]
        self.total = fsum(self.loads)
        self.open_count = sum(1 for executor in self.executors if executor.is_open)
        self.min_load = 0.0  # shards up to this load are never moved
        self.may_move: Callable[[ShardHold | None], bool] = is_free
        self.moved: set[str] = set()
        self.movable_cache: dict[int, MovableShards] = {}
        self.work = 0
        """Work done so far (see incremental.py)."""
        ranked = self.ranking()
        self.sources = [entry for entry in ranked if self.executors[entry[1]].is_source]
        self.targets = [entry for entry in ranked if self.executors[entry[1]].is_open]
        self.rankings = [self.sources, self.targets]
        """Lists of (utilisation, index) that `shift` keeps sorted. A search may add its own."""
        self.candidates = self.targets
        """The targets that the next step may use. A search may narrow them."""

    def clone(self) -> WorkingState:
        """Return a copy whose loads change independently."""
        clone = copy(self)
        clone.loads = list(self.loads)
        clone.sources, clone.targets = list(self.sources), list(self.targets)
        clone.rankings = [clone.sources, clone.targets]
        clone.candidates = clone.targets
        clone.moved, clone.movable_cache = set(), {}
        return clone

    def with_rules(
        self, may_move: Callable[[ShardHold | None], bool], *, has_bans: bool = True
    ) -> WorkingState:
        """Return a read-only view with different rules for which shards may move."""
        view = copy(self)
        view.may_move, view.movable_cache = may_move, {}
        if not has_bans:
            view.holdings = replace(self.holdings, bans={})
        return view

    def allows(self, key: str, target: int) -> bool:
        """Whether bans, pools and ceilings allow the shard on the executor."""
        name = self.executors[target].name
        if name in self.holdings.bans.get(key, ()):
            return False
        return self.room is None or not self.room.obstacle(key, name)

    def take_room(self, key: str, target: int) -> None:
        """Count a moved shard toward its target's ceilings."""
        if self.room is not None:
            self.room.add(key, self.executors[target].name)

    def coldest(self, count: int, memory: int) -> list[tuple[float, int]]:
        """Return the first `count` of `candidates` that have room for a shard with this memory."""
        if self.room is None:
            return self.candidates[:count]
        found: list[tuple[float, int]] = []
        for entry in self.candidates:
            self.work += 3
            if self.room.usage(self.executors[entry[1]].name).largest_fit >= memory:
                found.append(entry)
                if len(found) == count:
                    break
        return found

    def ranking(self) -> list[tuple[float, int]]:
        """Return (utilisation, index) of every executor, coldest first."""
        return sorted((self.utilisation(index), index) for index in range(len(self.executors)))

    def utilisation(self, index: int) -> float:
        """Return the executor's load divided by its capacity."""
        return self.loads[index] / self.capacities[index]

    @property
    def load_mean(self) -> float:
        """Mean load per open executor."""
        return self.total / self.open_count

    @property
    def unit(self) -> float:
        """The unit of potential that makes gains comparable between fleets."""
        capacity = fsum(executor.capacity for executor in self.executors if executor.is_open)
        return self.load_mean**2 * self.open_count / capacity

    @property
    def difference(self) -> float:
        """Utilisation of the hottest source minus that of the coldest target."""
        if not self.sources or not self.targets:
            return 0.0
        return max(0.0, self.sources[-1][0] - self.targets[0][0])

    def negligible_load(self, threshold: float) -> float:
        """Return the load up to which no shard can score above `threshold`.

        A shard of load w gains less than 2 * w * difference, and the difference never grows.
        """
        difference = self.difference
        return threshold / (2.0 * difference) if difference > 0.0 else inf

    def hottest_source(self) -> str:
        """Return the name of the hottest source, or "" if there is none."""
        return self.executors[self.sources[-1][1]].name if self.sources else ""

    def movable(self, index: int) -> MovableShards:
        """Return the executor's movable shards. Cached."""
        movable = self.movable_cache.get(index)
        if movable is None:
            movable = self.movable_cache[index] = self._list_movable(index)
        return movable

    def move(self, key: str, load: float, source: int, target: int) -> None:
        """Mark a shard as moved. A shard moves at most once per plan."""
        self.moved.add(key)
        self.take_room(key, target)
        self.movable(source).remove(key, load)

    def shift(self, source: int, target: int, load: float) -> None:
        """Transfer load between two executors and update the rankings."""
        for index, change in ((source, -load), (target, load)):
            before = (self.utilisation(index), index)
            self.loads[index] += change
            after = (self.utilisation(index), index)
            for ranking in self.rankings:
                position = bisect_left(ranking, before)
                if position < len(ranking) and ranking[position] == before:
                    del ranking[position]
                    insort(ranking, after)

    def stats(self) -> FleetStats:
        """Summarise the current loads."""
        loads = {
            executor.name: load for executor, load in zip(self.executors, self.loads, strict=True)
        }
        return fleet_stats(loads, {executor.name: executor.capacity for executor in self.executors})

    def _list_movable(self, index: int) -> MovableShards:
        owned, min_load = self.shard_loads[index], self.min_load
        candidates = [
            (load, key)
            for load, key in zip(owned.loads, owned.keys, strict=True)
            if load > min_load
        ]
        if self.holdings.holds:
            hold_of, may_move = self.holdings.holds.get, self.may_move
            candidates = [entry for entry in candidates if may_move(hold_of(entry[1]))]
        if self.moved:
            candidates = [entry for entry in candidates if entry[1] not in self.moved]
        candidates.sort()
        # Skipping a light shard is much cheaper than sorting it.
        self.work += len(owned.keys) // 4 + 3 * len(candidates)
        keys, limits = [key for _, key in candidates], self.holdings.limits
        least_memory = 0 if limits is None else min(map(limits.memory_of, keys), default=0)
        return MovableShards([load for load, _ in candidates], keys, least_memory)
