"""Two published balancing rules, reimplemented from their descriptions.

Each runs one cycle at a time, as in the original, on the same fleet model as our planner but
independently of it. Unspecified details are resolved in the rule's favour and documented here.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import ceil
from typing import Final, Protocol

from bench.balance.fleet import Fleet


class Rule(Protocol):
    """A balancing method that moves shards in cycles."""

    def cycle(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        """Move shards that are not in cooldown, and return the moved keys."""
        ...


CYCLES_MAX: Final = 20_000
"""A method that has not converged after this many cycles is treated as an error."""


def run(rule: Rule, fleet: Fleet) -> Fleet:
    """Run cycles until one moves nothing, and return the changed fleet."""
    for _ in range(CYCLES_MAX):
        if not rule.cycle(fleet, ()):
            return fleet
    raise RuntimeError(f"{rule} does not converge")


class Hashing:
    """Keeps the initial placement."""

    def cycle(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:  # noqa: ARG002 - a Rule
        return []


@dataclass(slots=True)
class Uber:
    """Cadence's shard manager: moves from hot hosts to the coldest, using bands around the mean.

    The description does not cover a hot host when none is cold. As in Cadence's published code, any
    host may then receive shards once the hottest is at 1.3 times the mean. `is_guarded` prevents a
    move from making the cold host hot; that rule is in the description but not in the code.
    """

    upper: float = 1.15
    lower: float = 0.90
    severe: float = 1.30
    is_guarded: bool = True

    def cycle(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        budget = max(1, ceil(len(fleet.owners) / 100))
        moved: list[str] = []
        excluded = set(in_cooldown)
        while len(moved) < budget:
            key = self._move_one(fleet, excluded)
            if key is None:
                break
            excluded.add(key)
            moved.append(key)
        return moved

    def _move_one(self, fleet: Fleet, excluded: Collection[str]) -> str | None:
        totals, mean = fleet.totals, fleet.mean
        hot = [number for number, load in enumerate(totals) if load > self.upper * mean]
        coldest = min(range(len(totals)), key=totals.__getitem__)
        if totals[coldest] >= self.lower * mean and max(totals) < self.severe * mean:
            return None
        for source in sorted(hot, key=lambda number: (-totals[number], number)):
            key = self._pick(fleet, source, coldest, mean, excluded)
            if key is not None:
                fleet.move(key, coldest)
                return key
        return None

    def _pick(
        self, fleet: Fleet, source: int, target: int, mean: float, excluded: Collection[str]
    ) -> str | None:
        """Return the shard that most reduces the gap between the two hosts, if any."""
        gap = fleet.totals[source] - fleet.totals[target]
        room = self.upper * mean - fleet.totals[target] if self.is_guarded else gap
        ideal = min(gap / 2.0, room)
        fitting = [
            # Proportional to the drop in the sum of squared host loads.
            (load * (gap - load), key)
            for load, key in fleet.nearest(source, ideal, excluded)
            if 0.0 < load < gap and load <= room
        ]
        return max(fitting)[1] if fitting else None


@dataclass(slots=True)
class Mergify:
    """Mergify's balancer: unloads a process above a high threshold until it is below a low one.

    Thresholds are fractions of the mean load, or of `mean` if given. The description does not say
    which tenant moves. We pick the one that minimizes the higher of the source and destination
    loads, and skip a process that cannot be unloaded.
    """

    high: float = 1.25
    low: float = 1.10
    improvement: float = 0.035
    mean: float | None = None
    moves_max: int = 2
    overloaded: set[int] = field(default_factory=set)

    def cycle(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        mean = fleet.mean if self.mean is None else self.mean
        totals = fleet.totals
        self.overloaded |= {number for number, load in enumerate(totals) if load > self.high * mean}
        moved: list[str] = []
        excluded = set(in_cooldown)
        while len(moved) < self.moves_max:
            self.overloaded -= {one for one in self.overloaded if totals[one] <= self.low * mean}
            key = self._move_one(fleet, mean, excluded)
            if key is None:
                break
            excluded.add(key)
            moved.append(key)
        return moved

    def _move_one(self, fleet: Fleet, mean: float, excluded: Collection[str]) -> str | None:
        totals = fleet.totals
        coldest = min(range(len(totals)), key=totals.__getitem__)
        for source in sorted(self.overloaded, key=lambda number: (-totals[number], number)):
            ideal = (totals[source] - totals[coldest]) / 2.0
            result = [
                (max(totals[source] - load, totals[coldest] + load), key)
                for load, key in fleet.nearest(source, ideal, excluded)
            ]
            if result:
                worst, key = min(result)
                if worst <= totals[source] - self.improvement * mean:
                    fleet.move(key, coldest)
                    return key
        return None
