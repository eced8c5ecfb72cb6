"""Which moves the planner chooses to even out load, called *tuning*, on small examples.

`fleet_with_loads(a=[4, 3], b=[])` gives executor a the shards a0 and a1 with these loads, and b
none. A *gap* is the difference between two executors' loads, as a fraction of the mean load.
Tuning starts if it can close a gap of `start_gap`, and continues down to `stop_gap`. Both are 0.1
unless a test sets them.

A move's *gain* is how much it lowers the sum of the executors' squared distances from the mean
load. The planner weighs that against a cost, which grows with the load moved.

A fleet is *level* if its loads are close enough. `budget` limits a plan's moves, to 100 by default.
"""

import pytest

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    MoveReason,
    ShardHold,
    StopReason,
)
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
    keys_sources_and_targets,
    plan_tuning,
)

ELEVEN_NAMES = "abcdefghijk"


def test_the_shard_that_balances_two_executors_is_moved() -> None:
    plan = plan_tuning(fleet_with_loads(a=[4, 3, 2, 1], b=[4]))
    assert keys_sources_and_targets(plan) == [("a1", "a", "b")]
    assert plan.stop is StopReason.LEVEL  # the plan ends because the loads are close enough
    (move,) = plan.moves
    assert move.reason is MoveReason.RELIEVE  # a single move, and not half of a swap
    assert move.swap_with is None
    assert (move.source_before, move.source_after) == (10.0, 7.0)
    assert (move.target_before, move.target_after) == (4.0, 7.0)
    # Both executors were 3 away from the mean of 7. Gains are in units of the squared mean.
    assert move.gain == pytest.approx((3**2 + 3**2) / 7**2)
    assert plan.moved_load == 3.0
    assert plan.after.spread == 0.0
    assert plan.after.max_over_mean == 1.0


def test_a_balanced_fleet_is_left_alone() -> None:
    plan = plan_tuning(fleet_with_loads(a=[2, 1], b=[3], c=[1, 1, 1]))
    assert plan.moves == ()
    assert plan.stop is StopReason.LEVEL
    assert plan.blocked is None


def test_a_gap_below_the_stop_gap_is_left_although_one_move_would_close_it() -> None:
    gap_of_4_percent = fleet_with_loads(a=[1] * 51, b=[1] * 49)
    assert plan_tuning(gap_of_4_percent).moves == ()


def test_a_gap_must_be_a_little_wider_than_the_stop_gap_to_be_closed() -> None:
    # In both fleets, moving a1 would make the two loads equal. The moved load adds to the cost, so
    # a gap of 10 % is not quite enough.
    gap_of_10_percent = fleet_with_loads(a=[0.952, 0.048], b=[0.904])
    assert plan_tuning(gap_of_10_percent).moves == ()
    gap_of_13_percent = fleet_with_loads(a=[0.94, 0.06], b=[0.88])
    assert keys_sources_and_targets(plan_tuning(gap_of_13_percent)) == [("a1", "a", "b")]


def test_a_gap_between_the_stop_gap_and_the_start_gap_starts_nothing() -> None:
    gap_of_15_percent = fleet_with_loads(a=[1.0, 0.075], b=[0.925])
    plan = plan_tuning(gap_of_15_percent, start_gap=0.2, stop_gap=0.05)
    assert plan.moves == ()
    assert plan.stop is StopReason.BELOW_START_GAP
    assert plan.blocked is None


def test_once_tuning_has_started_it_closes_gaps_down_to_the_stop_gap() -> None:
    # The gap of 60 % between a and b starts tuning. That between c and d is 15 %.
    fleet = fleet_with_loads(a=[1.0, 0.3], b=[0.7], c=[1.0, 0.075], d=[0.925])
    plan = plan_tuning(fleet, start_gap=0.2, stop_gap=0.05)
    assert keys_sources_and_targets(plan) == [("a1", "a", "b"), ("c1", "c", "d")]
    plan = plan_tuning(fleet, start_gap=0.2, stop_gap=0.2)
    assert keys_sources_and_targets(plan) == [("a1", "a", "b")]
    assert plan.stop is not StopReason.BELOW_START_GAP


def test_a_start_gap_below_the_stop_gap_counts_as_the_stop_gap() -> None:
    gap_of_15_percent = fleet_with_loads(a=[1.0, 0.075], b=[0.925])
    assert plan_tuning(gap_of_15_percent, start_gap=0.0, stop_gap=0.2).stop is StopReason.LEVEL


def test_an_empty_executor_is_filled_to_the_mean_load() -> None:
    fleet = fleet_with_loads(**dict.fromkeys(ELEVEN_NAMES, [1.0] * 12), empty=[])
    plan = plan_tuning(fleet, start_gap=0.2, stop_gap=0.1)
    assert {move.target for move in plan.moves} == {"empty"}
    assert len(plan.moves) == 11  # 132 shards on 12 executors
    assert plan.after.spread == 0.0


@pytest.mark.parametrize("shards_each", [12, 100, 1000])
def test_an_empty_executor_is_filled_however_light_the_shards_are(shards_each: int) -> None:
    fleet = fleet_with_loads(**dict.fromkeys(ELEVEN_NAMES, [1.0] * shards_each), empty=[])
    plan = plan_tuning(fleet, start_gap=0.2, stop_gap=0.1, budget=12 * shards_each)
    assert {move.target for move in plan.moves} == {"empty"}
    assert plan.after.spread < 0.03
    assert plan.after.max_over_mean < 1.02


def test_light_shards_still_move_in_a_fleet_with_a_few_heavy_and_many_idle_ones() -> None:
    light, heavy = 0.01, 9.0
    loads = [heavy] + [light] * 1000 + [0.0] * 2000
    fleet = fleet_with_loads(a=loads, b=loads, c=loads, d=[40.0], empty=[])
    plan = plan_tuning(fleet, start_gap=0.2, stop_gap=0.1, budget=3000)
    moved_loads = [move.load for move in plan.moves]
    assert moved_loads.count(light) > 100
    assert set(moved_loads) <= {light, heavy}


def test_a_small_gap_is_not_closed_with_many_very_light_shards() -> None:
    gap_of_8_percent = fleet_with_loads(a=[3, 2, *[0.001] * 400], b=[4, 1])
    assert plan_tuning(gap_of_8_percent).moves == ()
    assert plan_tuning(gap_of_8_percent).stop is StopReason.LEVEL


def test_a_move_that_only_exchanges_two_loads_is_not_planned() -> None:
    """Moving the 0.1 to b gains only a rounding error, so the next plan would move it back."""
    fleet = fleet_with_loads(a=[1, 0.1], b=[1])
    assert plan_tuning(fleet, start_gap=0.0, stop_gap=0.0).moves == ()


def test_a_single_executor_is_level() -> None:
    plan = plan_tuning(fleet_with_loads(a=[5, 5, 5]))
    assert plan.stop is StopReason.LEVEL
    assert plan.after.max_over_mean == 1.0


def test_a_fleet_without_load_is_level() -> None:
    plan = plan_tuning(fleet_with_loads(a=[0, 0, 0], b=[]))
    assert plan.stop is StopReason.LEVEL
    assert plan.before.max_over_mean == 1.0
    assert plan.before.spread == 0.0


def test_a_dominant_shard_stays_while_the_other_shards_are_balanced() -> None:
    # A dominant shard is so heavy that the best placement gives it an executor of its own.
    fleet = fleet_with_loads(a=[20, 2], b=[3], c=[1])
    plan = plan_tuning(fleet)
    assert keys_sources_and_targets(plan) == [("a1", "a", "c")]
    assert plan.blocked is None
    # `plan.bound` is the best possible balance: 20 on one executor, and 3 on each of the others.
    assert [(shard.key, shard.load) for shard in plan.bound.dominant] == [("a0", 20.0)]
    assert (plan.bound.max, plan.bound.level) == (20.0, 3.0)
    assert plan.after.spread == pytest.approx(plan.bound.spread)
    next_plan = plan_tuning(fleet.after_moves(plan.moves))
    # Now a cannot be relieved. `FLOOR` means that its shard would overload any executor.
    assert next_plan.blocked == BlockedExecutor("a", BlockedReason.FLOOR)


def test_a_dominant_shard_moves_if_that_takes_fewer_moves_than_moving_its_neighbours() -> None:
    # The shard of 18 needs an executor of its own. Moving 3.4 has the best gain for its cost, but
    # then all the other light shards would have to follow it.
    others = {"b": [8.0], "c": [8.0], "d": [1.0], "e": [8.0]}
    plan = plan_tuning(fleet_with_loads(a=[18.0, 3.4, 1.5] + [0.5] * 10, **others))
    assert keys_sources_and_targets(plan)[0] == ("a0", "a", "d")
    assert len(plan.moves) <= 4
    # With only two light shards, those move instead.
    plan = plan_tuning(fleet_with_loads(a=[18.0, 3.4, 1.5], **others))
    assert keys_sources_and_targets(plan) == [("a1", "a", "d"), ("a2", "a", "d")]


def test_a_heavy_shard_is_moved_if_the_light_ones_need_many_moves_for_the_same_gain() -> None:
    # One move of the heavy shard leaves a and b at 3 and 19. To reach 19 and 3, which is no better,
    # 20 light shards would have to move.
    plan = plan_tuning(fleet_with_loads(a=[18.0, *[0.1] * 30], b=[1.0], c=[6.0], d=[6.0]))
    assert keys_sources_and_targets(plan)[0] == ("a0", "a", "b")


def test_load_follows_capacity() -> None:
    fleet = fleet_with_loads(small=[1.0] * 10, large=[]).with_executors_changed(
        "large", capacity=4.0
    )
    plan = plan_tuning(fleet, stop_gap=0.01, start_gap=0.01)
    assert len(plan.moves) == 8  # four fifths of the ten shards
    assert plan.after.spread == pytest.approx(0.0)
    assert plan.after.hottest_utilisation == 2.0


def test_a_shard_stays_if_it_would_make_a_small_executor_the_hottest() -> None:
    fleet = fleet_with_loads(large=[2.5] * 8, small=[]).with_executors_changed(
        "large", capacity=10.0
    )
    # One shard would put `small` at a utilisation of 2.5, above the 2.0 of `large`.
    plan = plan_tuning(fleet)
    assert plan.moves == ()
    assert plan.blocked == BlockedExecutor("large", BlockedReason.CAPACITY)


def test_a_plan_for_equal_loads_does_not_depend_on_the_order_of_the_input() -> None:
    fleet = fleet_with_loads(a=[1] * 9, b=[])
    # The same fleet, with executors and shards listed in reverse.
    reversed_layout = Fleet(
        fleet.executors[::-1], {name: owned[::-1] for name, owned in fleet.shards.items()}
    )
    assert plan_tuning(reversed_layout) == plan_tuning(fleet)
    # The compared plans are not empty: four of the nine shards move.
    assert len(plan_tuning(fleet).moves) == 4


def test_a_light_shard_is_preferred_to_a_heavy_one_for_the_same_gain() -> None:
    # Between 10 and 4, moving 2 gains exactly as much as moving 4. The pin rules out a swap.
    fleet = fleet_with_loads(a=[2, 4, 4], b=[4]).with_shards_changed("b0", hold=ShardHold.PINNED)
    assert plan_tuning(fleet).moves[0].load == 2.0


def test_without_a_load_cost_the_larger_gain_wins() -> None:
    # Moving 0.9 gains a little more than moving 0.59, but moves half as much load again.
    fleet = fleet_with_loads(a=[0.9, 0.59, 0.51], b=[0.4])
    # `load_cost` sets how much a shard's load adds to the cost of moving it.
    assert plan_tuning(fleet, load_cost=0.0).moves[0].load == 0.9
    assert plan_tuning(fleet, load_cost=5.0).moves[0].load == 0.59


@pytest.mark.parametrize("gap", [1e-9, 0.1])
@pytest.mark.parametrize("load", [1e-150, 1e15])
def test_tiny_and_huge_loads_are_balanced_like_any_others(load: float, gap: float) -> None:
    plan = plan_tuning(fleet_with_loads(a=[load] * 4, b=[]), start_gap=gap, stop_gap=gap)
    assert [move.target for move in plan.moves] == ["b", "b"]


@pytest.mark.parametrize("gap", [1e-9, 0.1])
@pytest.mark.parametrize("load", [1e-300, 5e-324])
def test_loads_whose_squares_round_to_zero_count_as_level(load: float, gap: float) -> None:
    # The smoothed loads of an idle fleet decay to such values.
    plan = plan_tuning(fleet_with_loads(a=[load] * 4, b=[]), start_gap=gap, stop_gap=gap)
    assert plan.moves == ()
    assert plan.stop is StopReason.LEVEL
