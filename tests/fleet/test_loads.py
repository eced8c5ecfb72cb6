"""The shard loads that the fleet scenarios use, and the bound by which their balance is judged.

The fleet scenarios simulate many executors through deploys and failures. `draw_loads` gives their
shards loads that are distributed like those in one of the data files `LOAD_FILES`, up to
`SHARD_LOAD_MAX`. `hottest_load_bound` is a load that the hottest executor has at least, in any
placement.
"""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fleet.loads import LOAD_FILES, SHARD_LOAD_MAX, draw_loads, hottest_load_bound


def hottest_load_by_brute_force(loads, executor_count):
    """Try every placement, and return the hottest executor's load in the best one."""
    hottest_loads = []
    for owners in itertools.product(range(executor_count), repeat=len(loads)):
        executor_loads = [0] * executor_count
        for owner, load in zip(owners, loads, strict=True):
            executor_loads[owner] += load
        hottest_loads.append(max(executor_loads))
    return min(hottest_loads)


@given(loads=st.lists(st.integers(0, 50), min_size=1, max_size=6), executor_count=st.integers(1, 3))
def test_the_bound_lies_between_the_obvious_bounds_and_the_best_placement(loads, executor_count):
    bound = hottest_load_bound(loads, executor_count)
    assert bound >= max(loads)
    assert bound >= sum(loads) / executor_count
    assert bound <= hottest_load_by_brute_force(loads, executor_count)


@pytest.mark.parametrize("load_file", LOAD_FILES)
def test_drawn_loads_sum_to_the_total_and_include_a_heavy_shard(load_file):
    count, total_load = 200, 3.6
    loads = draw_loads(load_file, count, total_load, random.Random(0))
    assert len(loads) == count
    assert sum(loads) == pytest.approx(total_load)
    mean_load = total_load / count
    assert 4 * mean_load < max(loads) <= SHARD_LOAD_MAX
