"""Tests of the fleet harness itself: its figures are right, and its requirements can fail.

Each scenario here has a known outcome. `run` plays it in virtual time and returns the figures and
the `unmet` requirements. A fleet is *level* if every shard runs and the highest executor load is
within 1.25 times `best_possible`. `peak_share` is the highest such ratio that a move caused.

A scenario gets a `Fleet` (harness.py). `warm_up(executors, …)` starts it, `serving` lists its
executor processes, and `event` starts the clock for deadlines and figures. `running_within(s)`
requires that every shard runs after that time, and `level_within(s, stays_s=…)` that the fleet is
level then and stays so. In the result, `level_s` is the time until it was level, or None, and
`unowned_s` is the summed downtime of all shards.
"""

import asyncio
import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fleet.harness import Case, run
from tests.fleet.loads import FILES, HEAVIEST, best_possible, draw
from tests.fleet.process import NAMESPACE, STOP_S


@given(st.lists(st.integers(0, 50), min_size=1, max_size=6), st.integers(1, 3))
def test_no_placement_beats_the_best_possible(loads, executors):
    def hottest(placement):
        """The highest executor load, where `placement[i]` is the executor of shard i."""
        return max(
            sum(itertools.compress(loads, (owner == executor for owner in placement)))
            for executor in placement
        )

    optimum = min(map(hottest, itertools.product(range(executors), repeat=len(loads))))
    assert max(*loads, sum(loads) / executors) <= best_possible(loads, executors) <= optimum


@pytest.mark.parametrize("file", FILES)
def test_drawn_loads_sum_to_the_total_and_include_a_heavy_shard(file):
    # Draw the loads of 200 shards from the data file, scaled to a total of 3.6.
    loads = draw(file, 200, 3.6, random.Random(0))
    assert (len(loads), sum(loads)) == (200, pytest.approx(3.6))
    # The heaviest shard has more than four times the mean load, but stays within the limit.
    assert 4 * 3.6 / 200 < max(loads) <= HEAVIEST


async def start_two_executors(fleet):
    """Start two executors with four equal shards each, and turn the balancer off."""
    fleet.workload.reporting = "none"
    await fleet.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    await fleet.warm_up(2, shards=8, seconds=20)
    fleet.event("start")
    return fleet.serving


# One move gives the target 5/4 of an even share, which is just level. Two give it 6/4.
@pytest.mark.parametrize(("moves", "is_level"), [(1, True), (2, False)])
def test_moves_downtime_and_shares_are_counted(moves, is_level):
    async def scenario(fleet):
        source, target = await start_two_executors(fleet)
        for key in list(source.running)[:moves]:
            await fleet.operator.move_shard(NAMESPACE, key, target.name, reason="test")
        await fleet.level_within(5, stays_s=5)

    result = run(scenario, Case())
    assert result.moves == moves
    # Each moved shard is down for its stop and for its start, which takes 0.2 s.
    assert result.unowned_s == pytest.approx(moves * (0.2 + STOP_S), rel=0.3)
    assert result.peak_share == pytest.approx((4 + moves) / 4)
    assert (result.level_s is not None) == is_level
    assert (not result.unmet) == is_level


def test_a_parked_shard_is_counted_and_fails_both_deadlines():
    async def scenario(fleet):
        await start_two_executors(fleet)
        await fleet.operator.drain_shard(NAMESPACE, "s0", reason="test")
        await fleet.running_within(5)
        await fleet.level_within(5, stays_s=5)

    result = run(scenario, Case())
    assert (result.parks, result.level_s, len(result.unmet)) == (1, None, 2)
    assert result.unowned_s == pytest.approx(10, abs=0.2)  # 5 s to the deadline and 5 s after


def test_a_second_holder_within_the_lease_fails_the_run():
    async def scenario(fleet):
        first, second = await start_two_executors(fleet)
        # Record a start by the second executor of a shard that the first one still runs.
        fleet.ledger.acquire(second, next(iter(first.running.values())))

    assert run(scenario, Case()).unmet == ("double owners: 1, allowed 0",)


def test_a_seed_determines_the_trace_and_a_killed_executors_shards_wait_for_its_lease():
    async def scenario(fleet):
        await fleet.warm_up(4, shards=20, seconds=20)
        fleet.event("kill")
        victim = fleet.serving[0]
        held = set(victim.running)
        victim.kill()
        await asyncio.sleep(7)
        # It had shards, and all are still down, because its lease has not expired yet.
        assert set() < held <= set(fleet.ledger.down_since)
        await fleet.running_within(20)

    traces = [[], [], []]
    for seed, trace in zip((1, 1, 2), traces, strict=True):
        assert run(scenario, Case(seed), trace.append).unmet == ()
    assert traces[0] == traces[1] != traces[2]
