"""Judges each moment of a day by the load of that moment."""

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from math import fsum
from typing import TypeVar

from bench.day.recording import DAY_S, SAMPLE_S, WARM_UP_S, Loads

Owner = TypeVar("Owner", bound=Hashable)


def demand_by_owner(loads: Loads, owners: Mapping[str, Owner]) -> dict[Owner, float]:
    """Sum the loads of each executor that has shards."""
    demand: dict[Owner, float] = defaultdict(float)
    for key, load in loads.items():
        demand[owners[key]] += load
    return demand


def served_loads(loads: Loads, owners: Mapping[str, Owner]) -> Loads:
    """The loads that executors with a capacity of 1 measure. They cannot see unmet demand."""
    demand = demand_by_owner(loads, owners)
    return {key: load / max(1.0, demand[owners[key]]) for key, load in loads.items()}


@dataclass(slots=True)
class Score:
    """One run after its warm-up. The first three lists have an entry for every `SAMPLE_S`."""

    hottest: list[float] = field(default_factory=list)
    means: list[float] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    demand: float = 0.0
    unmet_demand: float = 0.0
    """The part of `demand` above a capacity of 1 per executor."""
    moved_loads: list[float] = field(default_factory=list)
    """For each move, the load of its shard at that moment."""

    def record_demand(self, second: int, demands: Collection[float], size: int) -> None:
        """Sample a fleet of `size` executors, if that is due. Empty ones need no entry."""
        if second < WARM_UP_S or second % SAMPLE_S:
            return
        self.hottest.append(max(demands))
        self.means.append(fsum(demands) / size)
        self.sizes.append(size)
        self.demand += fsum(demands)
        self.unmet_demand += fsum(max(0.0, demand - 1.0) for demand in demands)

    def record_moves(self, second: int, loads: Iterable[float]) -> None:
        if second >= WARM_UP_S:
            self.moved_loads += loads

    @property
    def moves(self) -> int:
        return len(self.moved_loads)

    @property
    def hottest_ratio(self) -> float:
        """The hottest executor's load over the mean. As a ratio of sums, it weighs busy times."""
        return fsum(self.hottest) / fsum(self.means)

    @property
    def unmet_ratio(self) -> float:
        return self.unmet_demand / self.demand

    @property
    def moves_per_day(self) -> float:
        return self.moves * DAY_S / (len(self.hottest) * SAMPLE_S)

    @property
    def moved_load_per_day(self) -> float:
        """As a multiple of the mean load of the whole fleet."""
        return fsum(self.moved_loads) * DAY_S / (self.demand * SAMPLE_S)
