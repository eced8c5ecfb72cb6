"""Urgent plans: properties on any fleet, and examples of each kind of step.

The planner's urgent mode quickly fills an empty executor or relieves an overloaded one. A step is a
move, a swap of two shards, or moves that make room for a heavy shard. `fleet_with_loads(a=[1, 1],
b=[])` builds executors from the loads of their shards. Gaps are imbalances as fractions of the mean
load, a source is an executor that may give up shards, and one at or below the `quiet_mark` keeps
them.

An open executor may receive shards; a closed one may not. A shard with a hold may not move, and
`banned` names executors that it may not move to. A ramp limits what an executor may receive.

`start_gap` is the imbalance at which balancing starts, and `stop_gap` that at which it ends.
`budget` is the most moves in a plan, and `per_executor` the most concurrent handoffs of one
executor. A plan's `stop` says why it ends: LEVEL if it finds nothing more to improve, and BUDGET if
a limit prevents further moves. `fleets()` draws arbitrary fleets with executors named a to g.
"""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core.planner import (
    Holdings,
    PlanOptions,
    RampAllowance,
    ShardHold,
    StopReason,
    plan_pass,
)
from tests.core.planner.fleets import (
    Fleet,
    apply_moves,
    fleet_with_loads,
    fleets,
    steps_of,
    utilisations,
)

HYPOTHESIS_SETTINGS = settings(max_examples=100, deadline=None)
GAPS = st.sampled_from([0.0, 0.1])
LIMITS = st.sampled_from([None, 1, 2, 4])  # concurrent handoffs per executor


def plan(start, **changes):
    """Plan one urgent pass over the fleet `start`. `changes` are fields of `PlanOptions`."""
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=1000, is_urgent=True)
    return plan_pass(start.executors, Holdings.of(start.shards), replace(options, **changes))


def fleet_after_all_plans(start, **changes):
    """Carry out plans until one has no moves, and return the resulting fleet."""
    for _ in range(200):
        moves = plan(start, start_gap=0.0, **changes).moves
        if not moves:
            return start
        start = Fleet(start.executors, apply_moves(start.shards, moves))
    pytest.fail(f"still moving: {moves}")


def with_executors(start, names, **changes):
    """Change fields of the named executors. Names are single letters, so "ab" means a and b."""
    executors = (
        replace(executor, **changes) if executor.name in names else executor
        for executor in start.executors
    )
    return Fleet(tuple(executors), start.shards)


def with_shards(start, name, **changes):
    """Change fields of all shards of one executor."""
    changed = [replace(shard, **changes) for shard in start.shards[name]]
    return Fleet(start.executors, start.shards | {name: changed})


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, st.sampled_from([0, 1, 3, 100]), LIMITS)
def test_plans_respect_every_limit_and_never_raise_the_hottest(start, gap, budget, limit):
    ramps = {"d": RampAllowance(count=1)}
    moves = plan(
        start, start_gap=gap, stop_gap=gap, budget=budget, per_executor=limit, ramps=ramps
    ).moves
    executors = {executor.name: executor for executor in start.executors}
    by_key = {shard.key: shard for owned in start.shards.values() for shard in owned}
    # No shard moves twice, and the plan stays within the budget and d's ramp.
    assert len({move.key for move in moves}) == len(moves) <= budget
    assert sum(move.target == "d" for move in moves) <= 1
    # No executor exceeds its limit of concurrent handoffs.
    for name, count in Counter(end for m in moves for end in (m.source, m.target)).items():
        assert limit is None or executors[name].in_flight + count <= limit
    # Every move is allowed for its shard, its target and its source.
    for move in moves:
        assert by_key[move.key].hold is None
        assert move.target not in by_key[move.key].banned
        assert executors[move.target].is_open
        assert executors[move.source].is_source
    # No step raises the highest utilisation, apart from rounding.
    shards = start.shards
    for step in steps_of(moves):
        hottest = max(utilisations(shards, start.executors))
        shards = apply_moves(shards, step)
        assert max(utilisations(shards, start.executors)) <= hottest * (1 + 1e-9)


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, st.sampled_from([2, 100]), LIMITS)
def test_repeated_plans_converge(start, gap, budget, limit):
    start = with_executors(start, start.shards, in_flight=0)  # handoffs complete between plans
    end = fleet_after_all_plans(start, stop_gap=gap, budget=budget, per_executor=limit)
    before, after = (max(utilisations(layout.shards, layout.executors)) for layout in (start, end))
    assert after <= before * (1 + 1e-9)


@HYPOTHESIS_SETTINGS
@given(st.lists(st.integers(0, 20), min_size=1, max_size=6), LIMITS)
def test_equal_shards_end_within_one_of_each_other(counts, limit):
    start = fleet_with_loads(**{f"e{at}-": [1] * count for at, count in enumerate(counts)})
    loads = fleet_after_all_plans(start, stop_gap=0.0, per_executor=limit).loads.values()
    assert max(loads) - min(loads) <= 1


@pytest.mark.parametrize(
    "start",
    [
        pytest.param(fleet_with_loads(), id="no executors"),
        pytest.param(fleet_with_loads(a=[], b=[]), id="no shards"),
        pytest.param(fleet_with_loads(a=[0, 0], b=[]), id="no load"),
        pytest.param(fleet_with_loads(a=[1] * 11, b=[1] * 9), id="below the start gap"),
        pytest.param(fleet_with_loads(a=[100, 0.01], b=[1], c=[1]), id="dominant shard"),
        pytest.param(
            with_executors(fleet_with_loads(a=[1, 1], b=[]), "ab", is_open=False), id="all closed"
        ),
        pytest.param(
            with_executors(fleet_with_loads(a=[1, 1], b=[]), "ab", is_source=False), id="no source"
        ),
        pytest.param(
            with_shards(fleet_with_loads(a=[1, 1], b=[]), "a", hold=ShardHold.PINNED), id="pinned"
        ),
    ],
)
def test_an_unimprovable_fleet_gets_no_moves(start):
    result = plan(start)
    assert (result.moves, result.stop) == ((), StopReason.LEVEL)


@pytest.mark.parametrize("load", [5e-324, 1e-310, 1e-170, 1e15])
def test_extreme_loads_move_at_most_half_of_the_shards(load):
    assert len(plan(fleet_with_loads(a=[load] * 4, b=[])).moves) <= 2


def test_many_light_shards_move_together():
    # One plan moves about half of the 200 shards.
    assert 95 <= len(plan(fleet_with_loads(a=[1] * 200, b=[])).moves) <= 100


def test_load_follows_capacity():
    start = with_executors(fleet_with_loads(a=[1] * 12, b=[]), "b", capacity=3.0)
    assert fleet_after_all_plans(start).loads == {"a": 3, "b": 9}


def test_a_closed_executor_gives_up_load_and_an_empty_closed_one_gets_none():
    start = with_executors(fleet_with_loads(a=[1] * 6, b=[], c=[]), "ac", is_open=False)
    assert fleet_after_all_plans(start).loads == {"a": 3, "b": 3, "c": 0}


def test_relief_ends_at_the_quiet_mark():
    assert fleet_after_all_plans(fleet_with_loads(a=[1] * 10, b=[]), quiet_mark=8.0).loads == {
        "a": 8,
        "b": 2,
    }


def test_a_busy_target_does_not_delay_the_others():
    start = with_executors(fleet_with_loads(a=[1] * 11, b=[], c=[1]), "b", in_flight=4)
    result = plan(start, per_executor=4)
    # b is at its handoff limit. c is filled to the mean load of 4, and the rest waits for b.
    assert ([move.target for move in result.moves], result.stop) == (["c"] * 3, StopReason.BUDGET)


def test_shards_are_swapped_if_two_handoffs_are_allowed():
    start = fleet_with_loads(a=[6, 6], b=[4, 4])
    assert fleet_after_all_plans(start).loads == {"a": 10, "b": 10}
    # With one handoff at a time, the planner finds nothing to do.
    assert plan(start, start_gap=0.0, per_executor=1).stop is StopReason.LEVEL


# A shard of 10 helps nowhere until light shards have left its target. The total load is 53, so the
# hottest of the four executors has at least 14.
CROWDED = fleet_with_loads(a=[10, 10], b=[1] * 11, c=[1] * 11, d=[1] * 11)


@pytest.mark.parametrize(("budget", "limit"), [(1, 1), (2, 4), (100, 4), (100, None)])
def test_light_shards_make_room_for_a_heavy_one(budget, limit):
    assert (
        max(fleet_after_all_plans(CROWDED, budget=budget, per_executor=limit).loads.values()) == 14
    )


@pytest.mark.parametrize(("name", "banned"), [("a", "bcd"), ("b", "acd")])
def test_making_room_respects_bans(name, banned):
    moves = plan(with_shards(CROWDED, name, banned=frozenset(banned))).moves
    assert name not in {move.source for move in moves}


def test_no_room_is_made_for_a_move_that_unequal_capacities_forbid():
    # b has a utilisation of 31 / 4. The heavy shard stays on a.
    start = with_executors(fleet_with_loads(a=[12], b=[7] + [1] * 24, c=[5]), "b", capacity=4.0)
    assert fleet_after_all_plans(start, per_executor=1).loads["a"] == 12
