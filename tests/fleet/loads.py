"""Shard loads drawn from the data files, and the best that any placement can do with them."""

import random
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

from tests.rig.load_snapshots import read_snapshot

DATA: Final = Path(__file__).parents[2] / "bench" / "data"
FILES: Final = {
    "flights": "flights_routes_week.csv.gz",
    "mergify": "mergify_like.csv",
    "npm": "npm_packages_2000.csv.gz",
}
HEAVIEST: Final = 0.3
"""The largest load of one shard, as a fraction of an executor's capacity. With a much heavier
shard, almost any placement would be close to `best_possible`."""


def draw(
    file: str, count: int, total: float, rng: random.Random, heaviest: float = HEAVIEST
) -> list[float]:
    """One load from each of `count` quantiles of a file, shuffled and scaled to sum to `total`.

    The file's largest entries are left out until no scaled load exceeds `heaviest`.
    """
    pool = _ascending(file)
    quantiles = [(index + rng.random()) / count for index in range(count)]
    rng.shuffle(quantiles)
    for size in range(len(pool), 0, -1):
        loads = [pool[int(quantile * size)] for quantile in quantiles]
        scale = total / sum(loads)
        if max(loads) * scale <= heaviest:
            return [load * scale for load in loads]
    raise ValueError(f"{count} shards of at most {heaviest:g} cannot sum to {total:g}")


def best_possible(loads: Iterable[float], executors: int) -> float:
    """A lower bound on the hottest executor's load, whatever the placement.

    The largest of the mean, the heaviest shard and the pigeonhole bound: of the k * executors + 1
    heaviest shards, some executor runs k + 1.
    """
    ordered = sorted(loads, reverse=True)
    group_ends = range(0, len(ordered), executors)
    pigeonhole_bounds = (sum(ordered[end - k : end + 1]) for k, end in enumerate(group_ends))
    return max([sum(ordered) / executors, *pigeonhole_bounds])


@cache
def _ascending(file: str) -> list[float]:
    return sorted(load for load in read_snapshot(DATA / FILES[file]).loads.values() if load > 0.0)
