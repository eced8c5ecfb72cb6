"""The balancing methods that the benchmark compares with our planner, and their common interface.

`Hashing` never moves a shard. `Uber` is the rule of Cadence's shard manager, and `Mergify` that of
Mergify's worker balancer. Both are reimplemented from their published descriptions, and share no
code with our planner. Where a description leaves a detail open, the class docstring states our
choice, which favours that method.

A pass is one run of a method, with a limited number of moves. "Hot" and "cold" mean high and low
load.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import ceil
from typing import Final, Protocol

from bench.balance.fleet import Fleet


class Method(Protocol):
    """A way of balancing load, which moves a few shards in each pass."""

    def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        """Move shards that are not in cooldown, and return the moved keys."""
        ...


PASSES_MAX: Final = 20_000
"""A method that has not converged after this many passes is treated as an error."""


def run_until_stable(method: Method, fleet: Fleet) -> Fleet:
    """Run passes until one moves nothing, and return the changed fleet."""
    for _ in range(PASSES_MAX):
        if not method.run_pass(fleet, ()):
            return fleet
    raise RuntimeError(f"{method} does not converge")


class Hashing:
    """The baseline. Every fleet starts with a hashed placement, so this method moves nothing."""

    def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:  # noqa: ARG002 - required by `Method`
        return []


@dataclass(slots=True)
class Uber:
    """Moves shards from hot executors to the coldest, up to 1 % of all shards per pass.

    It acts while an executor is cold. The description does not cover a hot executor when none is
    cold. As in Cadence's published code, the rule then acts once the hottest has reached `severe`.
    """

    upper: float = 1.15
    """An executor is hot above this multiple of the mean load."""
    lower: float = 0.90
    """An executor is cold below this multiple of the mean load."""
    severe: float = 1.30
    """From this multiple of the mean load, shards move even if no executor is cold."""
    is_guarded: bool = True
    """Forbids a move that makes its target hot. Cadence describes this, but its code lacks it."""

    def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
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
        """Move a shard off the hottest executor that has a suitable one, and return its key."""
        totals, mean = fleet.totals, fleet.mean
        hot = [number for number, load in enumerate(totals) if load > self.upper * mean]
        coldest = min(range(len(totals)), key=totals.__getitem__)
        if totals[coldest] >= self.lower * mean and max(totals) < self.severe * mean:
            return None
        for source in sorted(hot, key=lambda number: (-totals[number], number)):
            key = self._best_shard_to_move(fleet, source, coldest, mean, excluded)
            if key is not None:
                fleet.move(key, coldest)
                return key
        return None

    def _best_shard_to_move(
        self, fleet: Fleet, source: int, target: int, mean: float, excluded: Collection[str]
    ) -> str | None:
        """Return the shard that most reduces the gap between the two executors, if any."""
        gap = fleet.totals[source] - fleet.totals[target]
        # The most load that the target may receive.
        room = self.upper * mean - fleet.totals[target] if self.is_guarded else gap
        # Moving half of the gap would make the two executors equal.
        ideal_load = min(gap / 2.0, room)
        gains_and_keys = [
            # The gain is proportional to the drop in the sum of squared executor loads.
            (load * (gap - load), key)
            for load, key in fleet.shards_nearest_load(source, ideal_load, excluded)
            if 0.0 < load < gap and load <= room
        ]
        if not gains_and_keys:
            return None
        _, best_key = max(gains_and_keys)
        return best_key


@dataclass(slots=True)
class Mergify:
    """Unloads an executor that has exceeded `high`, over several passes, until it reaches `low`.

    Shards go to the coldest executor. The description does not say which shard moves. We pick the
    one that minimizes the higher of the two resulting loads, and skip an executor that has none.
    """

    high: float = 1.25
    low: float = 1.10
    improvement: float = 0.035
    """A move must leave both executors at least this far below the source's present load."""
    mean: float | None = None
    """The unit of the three thresholds above. If None, it is the fleet's mean load."""
    moves_max: int = 2
    """The most moves in one pass."""
    overloaded: set[int] = field(default_factory=set)
    """The executors that have exceeded `high` and are not yet down to `low`."""

    def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        mean = fleet.mean if self.mean is None else self.mean
        totals = fleet.totals
        self.overloaded |= {number for number, load in enumerate(totals) if load > self.high * mean}
        moved: list[str] = []
        excluded = set(in_cooldown)
        while len(moved) < self.moves_max:
            self.overloaded -= {
                number for number in self.overloaded if totals[number] <= self.low * mean
            }
            key = self._move_one(fleet, mean, excluded)
            if key is None:
                break
            excluded.add(key)
            moved.append(key)
        return moved

    def _move_one(self, fleet: Fleet, mean: float, excluded: Collection[str]) -> str | None:
        """Move a shard off the hottest overloaded executor that allows it, and return its key."""
        totals = fleet.totals
        coldest = min(range(len(totals)), key=totals.__getitem__)
        for source in sorted(self.overloaded, key=lambda number: (-totals[number], number)):
            ideal_load = (totals[source] - totals[coldest]) / 2.0
            # For each candidate shard, the higher of the two executors' loads after its move.
            peaks_and_keys = [
                (max(totals[source] - load, totals[coldest] + load), key)
                for load, key in fleet.shards_nearest_load(source, ideal_load, excluded)
            ]
            if peaks_and_keys:
                peak, key = min(peaks_and_keys)
                if peak <= totals[source] - self.improvement * mean:
                    fleet.move(key, coldest)
                    return key
        return None
