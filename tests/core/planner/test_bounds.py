"""The statistics of a fleet's balance, and the bound on the best balance that any placement has.

`fleet_stats` takes loads and capacities by executor; a missing capacity is 1. The bound takes loads
by shard. A shard is *dominant* if it is so heavy that the best placement gives it an executor of
its own. The bound's `max` is the hottest executor's utilisation, and its `level` that of the
executors without a dominant shard.
"""

import pytest

from coordinator.core.planner import (
    ImbalanceBound,
    best_possible,
    fleet_stats,
)
from tests.core.planner.fleets import (
    bound_for_equal_executors,
)

ZERO_BOUND = ImbalanceBound(spread=0.0, max=0.0, level=0.0, dominant=())


def test_the_statistics_name_the_hottest_and_coldest_by_utilisation() -> None:
    stats = fleet_stats({"a": 6.0, "b": 3.0, "c": 1.0}, capacities={"a": 4.0})
    assert (stats.hottest, stats.hottest_utilisation) == ("b", 3.0)
    assert (stats.coldest, stats.coldest_utilisation) == ("c", 1.0)
    assert stats.total == 10.0
    # The total load over the total capacity. The hottest is at 3, which is 1.8 times that.
    assert stats.mean == pytest.approx(10 / 6)
    assert stats.max_over_mean == pytest.approx(1.8)


def test_spread_is_standard_deviation_over_mean() -> None:
    assert fleet_stats({"a": 1.0, "b": 3.0}, capacities={}).spread == pytest.approx(0.5)
    assert fleet_stats({"a": 2.0, "b": 2.0}, capacities={}).spread == 0.0


def test_an_empty_fleet_has_empty_statistics() -> None:
    stats = fleet_stats({}, capacities={})
    assert (stats.hottest, stats.coldest, stats.total) == ("", "", 0.0)
    assert stats.max_over_mean == 1.0


def test_light_shards_can_be_balanced_exactly() -> None:
    bound = bound_for_equal_executors({"x": 1.0, "y": 2.0, "z": 3.0}, executor_count=2)
    assert bound == ImbalanceBound(spread=0.0, max=3.0, level=3.0, dominant=())


def test_a_second_shard_is_dominant_if_it_exceeds_the_mean_of_the_remaining_executors() -> None:
    # 9 exceeds the mean of 16 / 3. That leaves 7 for two executors, and 4 exceeds their mean too.
    bound = bound_for_equal_executors({"x": 4.0, "y": 9.0, "z": 2.0, "w": 1.0}, executor_count=3)
    assert [shard.key for shard in bound.dominant] == ["y", "x"]
    assert (bound.max, bound.level) == (9.0, 3.0)
    best_placement = fleet_stats({"a": 9, "b": 4, "c": 2 + 1}, capacities={})
    assert bound.spread == pytest.approx(best_placement.spread)


def test_fewer_shards_than_executors_leave_some_empty() -> None:
    bound = bound_for_equal_executors({"x": 1.0, "y": 1.0}, executor_count=4)
    assert (bound.max, bound.level) == (1.0, 0.0)
    assert [shard.key for shard in bound.dominant] == ["x", "y"]
    assert bound.spread == pytest.approx(1.0)


@pytest.mark.parametrize("load", [0.1, 1 / 3, 1e-300, 1e15])
def test_as_many_equal_shards_as_executors_are_not_dominant(load: float) -> None:
    loads = {f"s{index}": load for index in range(7)}
    assert bound_for_equal_executors(loads, executor_count=7).dominant == ()
    assert bound_for_equal_executors(loads, executor_count=7).max == pytest.approx(load)


@pytest.mark.parametrize("executor_count", [-1, 0])
def test_the_bound_is_zero_without_executors(executor_count: int) -> None:
    assert bound_for_equal_executors({"x": 1.0}, executor_count) == ZERO_BOUND


def test_the_bound_is_zero_without_shards() -> None:
    assert bound_for_equal_executors({}, executor_count=3) == ZERO_BOUND


def test_shards_without_load_have_a_zero_bound() -> None:
    assert bound_for_equal_executors({"x": 0.0}, executor_count=3) == ZERO_BOUND
    assert best_possible({"x": 0.0}, capacities=[1.0, 2.0]) == ZERO_BOUND


def test_four_times_the_capacity_divides_the_bound_by_four_and_keeps_its_spread() -> None:
    loads = {"x": 8.0, "y": 1.0, "z": 1.0}
    capacity_1 = best_possible(loads, capacities=[1.0] * 2)
    capacity_4 = best_possible(loads, capacities=[4.0] * 2)
    assert capacity_4.spread == capacity_1.spread == pytest.approx(0.6)
    assert (capacity_4.max, capacity_4.level) == (2.0, 0.5)
    assert capacity_4.dominant == capacity_1.dominant


def test_with_mixed_capacities_a_dominant_shard_is_put_on_the_largest_executor() -> None:
    bound = best_possible({"x": 9.0, "y": 1.0, "z": 1.0}, capacities=[1.0, 3.0, 1.0])
    assert (bound.max, bound.level) == (9.0 / 3.0, 1.0)
    assert [shard.key for shard in bound.dominant] == ["x"]
    best_placement = fleet_stats({"a": 1, "large": 9, "c": 1}, capacities={"large": 3})
    assert bound.spread == pytest.approx(best_placement.spread)


def test_with_mixed_capacities_light_shards_can_be_balanced_exactly() -> None:
    bound = best_possible({f"s{index}": 1.0 for index in range(8)}, capacities=[1.0, 3.0])
    assert bound == ImbalanceBound(spread=0.0, max=2.0, level=2.0, dominant=())


def test_with_mixed_capacities_a_single_shard_leaves_the_rest_empty() -> None:
    bound = best_possible({"x": 6.0}, capacities=[1.0, 3.0])
    assert (bound.max, bound.level) == (2.0, 0.0)
    assert [shard.key for shard in bound.dominant] == ["x"]
