"""The fleet model that the compared rules work on: shard placement and move counts.

Executors are numbered. Their shards are sorted by load, so rules can find a shard by bisection.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from math import fsum

from coordinator.core.planner import FleetStats, fleet_stats

ShardLoads = list[tuple[float, str]]
"""Load and key of one executor's shards, lightest first."""


@dataclass(slots=True)
class MoveCounts:
    """The cost of a method so far."""

    moves: int = 0
    load: float = 0.0
    cycles: int = 0
    seconds: float = 0.0
    mark: float = 0.0
    """The target load for the hottest executor."""
    moves_to_mark: int | None = None
    """Moves needed to reach `mark`, or None if it has not been reached."""


class Fleet:
    """Executors 0 to n - 1 of equal capacity."""

    def __init__(self, loads: Mapping[str, float], where: Mapping[str, int], count: int) -> None:
        """`where` maps each shard to its executor."""
        self.loads = loads
        self.where = dict(where)
        self.shard_loads: list[ShardLoads] = [[] for _ in range(count)]
        for key, at in self.where.items():
            self.shard_loads[at].append((loads[key], key))
        for shards_there in self.shard_loads:
            shards_there.sort()
        self.totals = [fsum(load for load, _ in shards_there) for shards_there in self.shard_loads]
        self.move_counts = MoveCounts()

    def __len__(self) -> int:
        return len(self.totals)

    @property
    def mean(self) -> float:
        """The mean executor load."""
        return fsum(self.totals) / len(self.totals)

    def move(self, key: str, target: int) -> None:
        """Move a shard to another executor."""
        source, load = self.where[key], self.loads[key]
        del self.shard_loads[source][bisect_left(self.shard_loads[source], (load, key))]
        insort(self.shard_loads[target], (load, key))
        self.totals[source] -= load
        self.totals[target] += load
        self.where[key] = target
        move_counts = self.move_counts
        move_counts.moves += 1
        move_counts.load += load
        if move_counts.moves_to_mark is None and max(self.totals) <= move_counts.mark:
            move_counts.moves_to_mark = move_counts.moves

    def nearest(
        self, source: int, ideal: float, held: Collection[str]
    ) -> Iterator[tuple[float, str]]:
        """Return the heaviest movable shard up to `ideal` and the lightest above it, if any."""
        shards_there = self.shard_loads[source]
        middle = bisect_left(shards_there, (ideal, "\U0010ffff"))
        for side in (range(middle - 1, -1, -1), range(middle, len(shards_there))):
            for at in side:
                if shards_there[at][1] not in held:
                    yield shards_there[at]
                    break

    def figures(self) -> FleetStats:
        """Recompute the balance statistics."""
        exact = {
            executor_name(at): fsum(load for load, _ in shards_there)
            for at, shards_there in enumerate(self.shard_loads)
        }
        return fleet_stats(exact, {})

    def copy(self) -> "Fleet":
        """Return a copy with the move counts reset."""
        return Fleet(self.loads, self.where, len(self.totals))


def executor_name(at: int) -> str:
    """Return an executor name that sorts in numeric order."""
    return f"e{at:06d}"


def executor_number(name: str) -> int:
    """Return the number in an executor name."""
    return int(name[1:])
