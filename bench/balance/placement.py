"""The model that the compared balancing methods work on: which executor has which shard.

Executors are numbered from 0 and have equal capacity. Each one's shards are sorted by load, so that
a method can find a shard of a given load by bisection.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Collection, Iterator, Mapping
from math import fsum
from statistics import pstdev
from typing import NamedTuple, Self

from coordinator.core.planner import best_possible, hash_place


class Shard(NamedTuple):
    """A shard and its load. The load comes first, so that shards sort by it."""

    load: float
    key: str


class Placement:
    """An assignment of shards to executors, which counts the moves that are made on it."""

    def __init__(
        self, load_by_key: Mapping[str, float], owner_by_key: Mapping[str, int], executor_count: int
    ) -> None:
        self.load_by_key = load_by_key
        self.owner_by_key = dict(owner_by_key)
        self.executor_count = executor_count
        self.shards_by_executor: list[list[Shard]] = [[] for _ in range(executor_count)]
        """Each executor's shards, lightest first."""
        for shard in sorted(Shard(load_by_key[key], key) for key in owner_by_key):
            self.shards_by_executor[owner_by_key[shard.key]].append(shard)
        self.executor_loads = [_total_load(shards) for shards in self.shards_by_executor]
        self.move_count = 0
        self.moved_load = 0.0

    @classmethod
    def by_hash(cls, load_by_key: Mapping[str, float], executor_count: int) -> Self:
        """Place by blake2s(key) modulo the number of executors, as without a coordinator."""
        names = [executor_name(number) for number in range(executor_count)]
        owner_by_key = {
            key: executor_number(name) for key, name in hash_place(load_by_key, names).items()
        }
        return cls(load_by_key, owner_by_key, executor_count)

    @classmethod
    def heaviest_first(cls, load_by_key: Mapping[str, float], executor_count: int) -> Self:
        """Place the shards from the heaviest to the lightest, each on the coldest executor."""
        loads, owner_by_key = [0.0] * executor_count, {}
        for key in sorted(load_by_key, key=lambda key: (-load_by_key[key], key)):
            owner_by_key[key] = loads.index(min(loads))
            loads[owner_by_key[key]] += load_by_key[key]
        return cls(load_by_key, owner_by_key, executor_count)

    @property
    def spread(self) -> float:
        """The standard deviation of the executors' loads, divided by their mean."""
        return pstdev(self.executor_loads) / self.mean_load

    @property
    def mean_load(self) -> float:
        """The mean load of an executor."""
        return fsum(self.executor_loads) / self.executor_count

    @property
    def hottest_load(self) -> float:
        """The highest load of an executor."""
        return max(self.executor_loads)

    @property
    def moved_ratio(self) -> float:
        """The moved load as a fraction of all load. A shard counts for each of its moves."""
        return self.moved_load / fsum(self.executor_loads) if self.moved_load else 0.0

    @property
    def coldest_executor(self) -> int:
        """The executor with the lowest load; the first of them in a tie."""
        return self.executor_loads.index(min(self.executor_loads))

    def move(self, key: str, target: int) -> None:
        """Move a shard to another executor."""
        source, shard = self.owner_by_key[key], Shard(self.load_by_key[key], key)
        source_shards = self.shards_by_executor[source]
        del source_shards[bisect_left(source_shards, shard)]
        insort(self.shards_by_executor[target], shard)
        self.executor_loads[source] -= shard.load
        self.executor_loads[target] += shard.load
        self.owner_by_key[key] = target
        self.move_count += 1
        self.moved_load += shard.load

    def shards_nearest_load(
        self, executor: int, load: float, excluded_keys: Collection[str]
    ) -> Iterator[Shard]:
        """Yield up to two of the executor's shards, skipping `excluded_keys`.

        They are the heaviest one whose load is at most `load`, and the lightest one above it.
        """
        shards = self.shards_by_executor[executor]
        first_heavier = bisect_right(shards, load, key=lambda shard: shard.load)
        for nearest_first in (reversed(shards[:first_heavier]), shards[first_heavier:]):
            for shard in nearest_first:
                if shard.key not in excluded_keys:
                    yield shard
                    break


def hottest_load_bound(load_by_key: Mapping[str, float], executor_count: int) -> float:
    """Return a lower bound on the hottest executor's load in any placement of these shards."""
    # The planner bounds the highest utilisation, which at a capacity of 1 equals the load.
    return best_possible(load_by_key, capacities=[1.0] * executor_count).max


def executor_name(number: int) -> str:
    """Return an executor's name for the planner. The names sort in numeric order."""
    return f"{number:06}"


def executor_number(name: str) -> int:
    """The inverse of `executor_name`."""
    return int(name)


def _total_load(shards: list[Shard]) -> float:
    return fsum(shard.load for shard in shards)
