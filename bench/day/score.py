"""Judges each moment of a day by the load of that moment."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from math import fsum
from typing import Final, NamedTuple

from bench.day.recording import DAY_S, SAMPLE_S, WARM_UP_S, Loads

PAUSE_S: Final = 1.0
"""For how long `Score.paused_ratio` takes a moved shard to serve nothing."""


def demand_by_owner[Owner: Hashable](
    loads: Loads, owners: Mapping[str, Owner]
) -> dict[Owner, float]:
    """Sum the loads of each executor that has shards."""
    demand: dict[Owner, float] = defaultdict(float)
    for key, load in loads.items():
        demand[owners[key]] += load
    return demand


def served_loads[Owner: Hashable](loads: Loads, owners: Mapping[str, Owner]) -> Loads:
    """The loads that executors with a capacity of 1 measure. They cannot see unmet demand."""
    demand = demand_by_owner(loads, owners)
    return {key: load / max(1.0, demand[owners[key]]) for key, load in loads.items()}


class Moment(NamedTuple):
    """The demand on a fleet at one time. Each executor has a capacity of 1."""

    hottest: float
    demand: float
    unmet: float
    """The demand above the executors' capacity."""
    avoidable: float
    """`unmet` without what single shards demand above the capacity, which no placement serves."""
    crowded: float
    """The demand on full executors, apart from the heaviest shard of each."""


def judge[Owner: Hashable](loads: Loads, owners: Mapping[str, Owner]) -> Moment:
    held: dict[Owner, list[float]] = defaultdict(list)
    for key, load in loads.items():
        held[owners[key]].append(load)
    demands = [sum(shards) for shards in held.values()]
    unmet = unavoidable = crowded = 0.0
    for demand, shards in zip(demands, held.values(), strict=True):
        if demand > 1.0:
            unmet += demand - 1.0
            unavoidable += sum(load - 1.0 for load in shards if load > 1.0)
            crowded += demand - max(shards)
    return Moment(max(demands), fsum(demands), unmet, unmet - unavoidable, crowded)


@dataclass(slots=True)
class Score:
    """One run after its warm-up. The first two lists have an entry for every `SAMPLE_S`."""

    moments: list[Moment] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    moved_loads: list[float] = field(default_factory=list)
    """For each move, the load of its shard at that moment."""

    def record_demand(self, second: int, moment: Moment, size: int) -> None:
        """Sample a fleet of `size` executors, if that is due."""
        if second >= WARM_UP_S and second % SAMPLE_S == 0:
            self.moments.append(moment)
            self.sizes.append(size)

    def record_moves(self, second: int, loads: Iterable[float]) -> None:
        if second >= WARM_UP_S:
            self.moved_loads += loads

    @property
    def hottest(self) -> list[float]:
        return [moment.hottest for moment in self.moments]

    @property
    def means(self) -> list[float]:
        return [moment.demand / size for moment, size in zip(self.moments, self.sizes, strict=True)]

    @property
    def demand(self) -> float:
        return fsum(moment.demand for moment in self.moments)

    @property
    def moves(self) -> int:
        return len(self.moved_loads)

    @property
    def hottest_ratio(self) -> float:
        """The hottest executor's load over the mean. As a ratio of sums, it weighs busy times."""
        return fsum(self.hottest) / fsum(self.means)

    @property
    def unmet_ratio(self) -> float:
        return fsum(moment.unmet for moment in self.moments) / self.demand

    @property
    def avoidable_ratio(self) -> float:
        return fsum(moment.avoidable for moment in self.moments) / self.demand

    @property
    def crowded_ratio(self) -> float:
        return fsum(moment.crowded for moment in self.moments) / self.demand

    @property
    def paused_ratio(self) -> float:
        """The share of the demand that would arrive during the pause of a move."""
        return self.moved_load_per_day * PAUSE_S / DAY_S

    @property
    def changes_per_day(self) -> float:
        """How many executors are added or removed."""
        changes = sum(abs(after - before) for before, after in pairwise(self.sizes))
        return changes * DAY_S / (len(self.moments) * SAMPLE_S)

    @property
    def moves_per_day(self) -> float:
        return self.moves * DAY_S / (len(self.moments) * SAMPLE_S)

    @property
    def moved_load_per_day(self) -> float:
        """As a multiple of the mean load of the whole fleet."""
        return fsum(self.moved_loads) * DAY_S / (self.demand * SAMPLE_S)
