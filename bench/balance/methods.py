"""The balancing methods that the benchmark compares with our planner, and their common interface.

`Hashing` never moves a shard. `UberRule` is the rule of the shard manager in Uber's Cadence, and
`MergifyRule` that of Mergify's worker balancer. Both are reimplemented from their published
descriptions, and share no code with our planner. Where a description leaves a detail open, the
class docstring states our choice, which favours that method.

A pass is one run of a method, with a limited number of moves. "Hot" and "cold" mean high and low
load. Executors are identified by number.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import Final, Protocol

from bench.balance.placement import Placement


class Method(Protocol):
    """A way of balancing load, which moves a few shards in each pass."""

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        """Move shards that are not in cooldown, and return the moved keys."""
        ...


PASSES_MAX: Final = 20_000
"""A method that has not converged after this many passes is treated as an error."""


def run_until_stable(method: Method, placement: Placement) -> Placement:
    """Run passes until one moves nothing, and return the changed placement."""
    for _ in range(PASSES_MAX):
        if not method.run_pass(placement, in_cooldown=()):
            return placement
    raise RuntimeError(f"{method} does not converge")


class Hashing:
    """The baseline. Every method starts from a hashed placement, so this one moves nothing."""

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:  # noqa: ARG002 - required by `Method`
        return []


@dataclass(slots=True)
class UberRule:
    """Moves shards from hot executors to the coldest, up to 1 % of all shards per pass.

    The description covers only the case in which some executor is cold. If none is, we follow
    Cadence's published code, which moves shards once the hottest has reached `severe_ratio`.
    """

    hot_ratio: float = 1.15
    """An executor is hot above this multiple of the mean load."""
    cold_ratio: float = 0.90
    """An executor is cold below this multiple of the mean load."""
    severe_ratio: float = 1.30
    """From this multiple of the mean load, shards move even if no executor is cold."""
    is_guarded: bool = True
    """Forbids a move that makes its target hot. Uber's description has this guard, but
    Cadence's code does not."""

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        budget = max(1, ceil(len(placement.owner_by_key) / 100))
        moved: list[str] = []
        excluded = set(in_cooldown)
        while len(moved) < budget:
            key = self._move_one(placement, excluded)
            if key is None:
                break
            excluded.add(key)
            moved.append(key)
        return moved

    def _move_one(self, placement: Placement, excluded: Collection[str]) -> str | None:
        """Move a shard off the hottest executor that has a suitable one, and return its key."""
        loads, mean = placement.executor_loads, placement.mean_load
        hot = [number for number, load in enumerate(loads) if load > self.hot_ratio * mean]
        coldest = placement.coldest_executor
        has_cold_executor = loads[coldest] < self.cold_ratio * mean
        is_severe = placement.hottest_load >= self.severe_ratio * mean
        if not (has_cold_executor or is_severe):
            return None
        for source in _hottest_first(hot, loads):
            key = self._best_shard_to_move(placement, source, coldest, mean, excluded)
            if key is not None:
                placement.move(key, coldest)
                return key
        return None

    def _best_shard_to_move(
        self, placement: Placement, source: int, target: int, mean: float, excluded: Collection[str]
    ) -> str | None:
        """Return the shard that most reduces the gap between the two executors, if any."""
        gap = placement.executor_loads[source] - placement.executor_loads[target]
        load_until_target_is_hot = self.hot_ratio * mean - placement.executor_loads[target]
        movable_load_max = load_until_target_is_hot if self.is_guarded else gap
        # Moving half of the gap would make the two executors equal.
        ideal_load = min(gap / 2.0, movable_load_max)
        gains_and_keys = [
            # The gain is proportional to the drop in the sum of squared executor loads.
            (load * (gap - load), key)
            for load, key in placement.shards_nearest_load(source, ideal_load, excluded)
            if 0.0 < load < gap and load <= movable_load_max
        ]
        if not gains_and_keys:
            return None
        _, best_key = max(gains_and_keys)
        return best_key


@dataclass(slots=True)
class MergifyRule:
    """Unloads an executor that has exceeded `high_mark` until it is down to `low_mark`.

    That may take several passes. Shards go to the coldest executor. The description does not say
    which shard moves. We pick the one that minimizes the higher of the two resulting loads, and
    skip an executor that has none.
    """

    high_mark: float = 1.25
    low_mark: float = 1.10
    improvement_min: float = 0.035
    """A move must leave both executors at least this far below the source's present load."""
    threshold_unit: float | None = None
    """The three thresholds above are multiples of this load. If None, it is the mean load."""
    moves_max: int = 2
    """The most moves in one pass."""
    overloaded: set[int] = field(default_factory=set)
    """The executors that have exceeded `high_mark` and are not yet down to `low_mark`."""

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        unit = placement.mean_load if self.threshold_unit is None else self.threshold_unit
        loads = placement.executor_loads
        self.overloaded |= {
            number for number, load in enumerate(loads) if load > self.high_mark * unit
        }
        moved: list[str] = []
        excluded = set(in_cooldown)
        while len(moved) < self.moves_max:
            self.overloaded -= {
                number for number in self.overloaded if loads[number] <= self.low_mark * unit
            }
            key = self._move_one(placement, unit, excluded)
            if key is None:
                break
            excluded.add(key)
            moved.append(key)
        return moved

    def _move_one(self, placement: Placement, unit: float, excluded: Collection[str]) -> str | None:
        """Move a shard off the hottest overloaded executor that allows it, and return its key."""
        loads = placement.executor_loads
        coldest = placement.coldest_executor
        for source in _hottest_first(self.overloaded, loads):
            ideal_load = (loads[source] - loads[coldest]) / 2.0
            # For each candidate shard, the higher of the two executors' loads after its move.
            peaks_and_keys = [
                (max(loads[source] - load, loads[coldest] + load), key)
                for load, key in placement.shards_nearest_load(source, ideal_load, excluded)
            ]
            if peaks_and_keys:
                peak, key = min(peaks_and_keys)
                if peak <= loads[source] - self.improvement_min * unit:
                    placement.move(key, coldest)
                    return key
        return None


def _hottest_first(executors: Iterable[int], loads: Sequence[float]) -> list[int]:
    return sorted(executors, key=lambda number: (-loads[number], number))
