"""Draws shard loads from the data files, and bounds how well any placement can balance them.

The simulated fleets of tests/fleet and bench/fleet.py take their loads from here, and count as
balanced when their hottest executor is close to the bound.
"""

import random
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

from tests.rig.load_snapshots import read_snapshot

DATA: Final = Path(__file__).parents[2] / "bench" / "data"
LOAD_FILES: Final = {
    "flights": "flights_routes_week.csv.gz",
    "mergify": "mergify_like.csv",
    "npm": "npm_packages_2000.csv.gz",
}
"""Files of loads by key: flights per route, synthetic tenants, and downloads per npm package."""
SHARD_LOAD_MAX: Final = 0.3
"""The largest load of one shard, as a fraction of an executor's capacity. A much heavier shard
would alone decide the hottest executor's load, so almost any placement would be near the best."""


def draw_loads(
    load_file: str,
    count: int,
    total_load: float,
    rng: random.Random,
    shard_load_max: float = SHARD_LOAD_MAX,
) -> list[float]:
    """Return `count` loads in random order, distributed like a file's and scaled to `total_load`.

    `load_file` is a key of `LOAD_FILES`. Its sorted loads are divided into `count` equal ranges,
    and one is drawn from each. The largest are left out until no result exceeds `shard_load_max`.
    """
    file_loads = _read_sorted_loads(load_file)
    quantiles = [(index + rng.random()) / count for index in range(count)]
    rng.shuffle(quantiles)
    for usable_count in range(len(file_loads), 0, -1):
        loads = [file_loads[int(quantile * usable_count)] for quantile in quantiles]
        scale = total_load / sum(loads)
        if max(loads) * scale <= shard_load_max:
            return [load * scale for load in loads]
    raise ValueError(f"{count} shards of at most {shard_load_max:g} cannot sum to {total_load:g}")


def hottest_load_bound(loads: Iterable[float], executor_count: int) -> float:
    """Return a lower bound on the hottest executor's load, whatever the placement."""
    heaviest_first = sorted(loads, reverse=True)
    bound = sum(heaviest_first) / executor_count
    # With n executors, some executor runs the heaviest shard, two of the n + 1 heaviest, three of
    # the 2n + 1 heaviest, and so on. At best those are the lightest shards of that group.
    group_sizes = range(1, len(heaviest_first) + 1, executor_count)
    for shards_together, group_size in enumerate(group_sizes, start=1):
        bound = max(bound, sum(heaviest_first[group_size - shards_together : group_size]))
    return bound


@cache
def _read_sorted_loads(load_file: str) -> list[float]:
    loads = read_snapshot(DATA / LOAD_FILES[load_file]).loads.values()
    return sorted(load for load in loads if load > 0.0)
