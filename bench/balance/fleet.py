"""The model that the compared balancing methods work on: which executor has which shard.

Executors are numbered. Their shards are sorted by load, so a method can find one by bisection.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping
from math import fsum

from coordinator.core.planner import hash_place


class Fleet:
    """Shards placed on executors 0 to n - 1, of equal capacity, and a count of the moves made."""

    def __init__(
        self, loads: Mapping[str, float], owners: Mapping[str, int], executor_count: int
    ) -> None:
        self.loads = loads
        self.owners = dict(owners)
        self.shards: list[list[tuple[float, str]]] = [[] for _ in range(executor_count)]
        """The load and key of each executor's shards, lightest first."""
        for key in sorted(owners, key=lambda key: (loads[key], key)):
            self.shards[owners[key]].append((loads[key], key))
        self.totals = [fsum(load for load, _ in shards) for shards in self.shards]
        """Each executor's total load."""
        self.moves = 0

    @classmethod
    def hashed(cls, loads: Mapping[str, float], executor_count: int) -> "Fleet":
        """Place by blake2s(key) modulo the number of executors, as without a coordinator."""
        placed = hash_place(loads, [executor_name(number) for number in range(executor_count)])
        return cls(loads, {key: int(name) for key, name in placed.items()}, executor_count)

    def __len__(self) -> int:
        return len(self.totals)

    @property
    def mean(self) -> float:
        """The mean executor load."""
        return fsum(self.totals) / len(self.totals)

    @property
    def hottest(self) -> float:
        """The highest executor load."""
        return max(self.totals)

    def move(self, key: str, target: int) -> None:
        """Move a shard to another executor."""
        source, load = self.owners[key], self.loads[key]
        del self.shards[source][bisect_left(self.shards[source], (load, key))]
        insort(self.shards[target], (load, key))
        self.totals[source] -= load
        self.totals[target] += load
        self.owners[key] = target
        self.moves += 1

    def shards_nearest_load(
        self, source: int, ideal: float, in_cooldown: Collection[str]
    ) -> Iterator[tuple[float, str]]:
        """Yield the heaviest movable shard up to the load `ideal` and the lightest above it."""
        shards = self.shards[source]
        middle = bisect_left(shards, (ideal, "\U0010ffff"))  # sorts after every key of that load
        for side in (range(middle - 1, -1, -1), range(middle, len(shards))):
            for index in side:
                if shards[index][1] not in in_cooldown:
                    yield shards[index]
                    break


def executor_name(number: int) -> str:
    """Return a name that sorts in numeric order, and that `int` turns back into the number."""
    return f"{number:06}"
