"""The balancing methods that the benchmark compares, on small examples.

Each method moves shards in passes, and `run_pass` returns the keys that it moved. Two are rules
that other companies published:

- Uber's moves shards from hot executors, above 1.15 times the mean load, to the coldest. It acts if
  that one is below 0.9 times the mean, or if the hottest has reached 1.3 times.
- Mergify's unloads an executor above 1.25 times the mean load until it is at 1.10 times.
"""

from collections.abc import Collection

import pytest

from bench.balance import solver
from bench.balance.methods import MergifyRule, UberRule, run_until_stable
from bench.balance.ours import OurPlanner
from bench.balance.placement import Placement
from coordinator.core.planner import WaterMarks


def placement_of(**shard_loads: list[float]) -> Placement:
    """`a=[6, 3], b=[5]` puts the shards a0 and a1 on executor 0, and b0 on executor 1."""
    load_by_key, owner_by_key = {}, {}
    for executor, (prefix, loads) in enumerate(shard_loads.items()):
        for index, load in enumerate(loads):
            load_by_key[f"{prefix}{index}"] = load
            owner_by_key[f"{prefix}{index}"] = executor
    return Placement(load_by_key, owner_by_key, executor_count=len(shard_loads))


def test_uber_moves_the_shard_that_brings_hot_and_coldest_closest_together() -> None:
    placement = placement_of(a=[6, 3, 1], b=[5], c=[1])
    assert UberRule().run_pass(placement, in_cooldown=()) == ["a1"]
    assert placement.owner_by_key["a1"] == placement.owner_by_key["c0"]
    assert placement.executor_loads == [7, 5, 4]


def test_uber_moves_nothing_while_all_loads_are_near_the_mean() -> None:
    # Moving the shard of load 1 would help, but 11 is below 1.15 times the mean of 10.
    placement = placement_of(a=[10, 1], b=[9.1], c=[9.9])
    assert UberRule().run_pass(placement, in_cooldown=()) == []


def test_ubers_guard_allows_a_move_that_does_not_make_its_target_hot() -> None:
    placement = placement_of(a=[10, 2], b=[4], c=[5])
    assert UberRule(is_guarded=True).run_pass(placement, in_cooldown=()) == ["a1"]


@pytest.mark.parametrize(("is_guarded", "moved_keys"), [(True, []), (False, ["a1"])])
def test_ubers_guard_forbids_a_move_that_makes_its_target_hot(is_guarded, moved_keys) -> None:
    # Moving a1 raises the target to 9, above 1.15 times the mean of 6.33.
    placement = placement_of(a=[6, 5], b=[4], c=[4])
    assert UberRule(is_guarded=is_guarded).run_pass(placement, in_cooldown=()) == moved_keys


def test_uber_moves_at_most_one_percent_of_the_shards_in_a_pass() -> None:
    placement = placement_of(a=[1.0] * 200, b=[1.0] * 20)
    assert len(UberRule().run_pass(placement, in_cooldown=())) == 3  # 1 % of 220, rounded up


def test_uber_skips_shards_in_cooldown() -> None:
    assert UberRule().run_pass(placement_of(a=[6, 3], b=[1]), in_cooldown={"a0", "a1"}) == []


def test_without_a_cold_executor_uber_acts_only_if_the_hottest_is_far_above_the_mean() -> None:
    at_129_percent = placement_of(a=[13, 1], b=[9.8], c=[9.8], d=[9.8])
    assert UberRule().run_pass(at_129_percent, in_cooldown=()) == []
    # `severe_ratio` replaces the threshold of 1.3 times the mean.
    assert UberRule(severe_ratio=1.25).run_pass(at_129_percent, in_cooldown=()) == ["a1"]
    at_145_percent = placement_of(a=[10, 4, 1, 0.6], b=[9.8], c=[9.8], d=[9.8], e=[9.8], f=[9.8])
    assert UberRule().run_pass(at_145_percent, in_cooldown=()) == ["a2"]


def test_mergify_unloads_to_its_low_mark_with_two_moves_per_pass() -> None:
    placement = placement_of(a=[1.0] * 20, b=[1.0] * 8, c=[1.0] * 8)
    method = MergifyRule()
    assert len(method.run_pass(placement, in_cooldown=())) == 2
    run_until_stable(method, placement)
    low_mark = 1.10 * placement.mean_load
    # It stops as soon as it is there, so less than one shard's load below the mark.
    assert low_mark - 1.0 < placement.executor_loads[0] <= low_mark


def test_mergify_moves_nothing_below_its_high_mark() -> None:
    at_124_percent = placement_of(a=[12, 2], b=[10], c=[10])
    assert MergifyRule().run_pass(at_124_percent, in_cooldown=()) == []
    at_130_percent = placement_of(a=[13.3, 2], b=[10], c=[10])
    assert MergifyRule().run_pass(at_130_percent, in_cooldown=()) == ["a1"]


def test_mergify_makes_no_move_that_overloads_another_executor_or_hardly_helps() -> None:
    # Moving the load of 10 would raise c to 14, and moving that of 0.1 improves too little.
    placement = placement_of(a=[10, 0.1], b=[5, 4], c=[4])
    method = MergifyRule()
    assert method.run_pass(placement, in_cooldown=()) == []
    # The rule did want to unload a.
    assert method.overloaded == {placement.owner_by_key["a0"]}


def test_a_pass_of_our_planner_that_runs_out_of_moves_is_marked_unfinished() -> None:
    planner = OurPlanner()
    placement = placement_of(a=[1.0] * 300, b=[1.0] * 20, c=[1.0] * 40)
    assert len(planner.run_pass(placement, in_cooldown=())) == 4  # 1 % of 360, rounded up
    assert planner.is_unfinished


def test_our_planner_with_marks_remembers_between_passes_who_is_shedding() -> None:
    placement = placement_of(a=[1.0] * 20, b=[])
    run_until_stable(OurPlanner(marks=WaterMarks(high=19, low=13)), placement)
    assert placement.executor_loads == [13, 7]


def test_a_method_that_never_converges_is_an_error() -> None:
    class MovesBackAndForth:
        def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
            assert not in_cooldown
            placement.move("a0", target=1 - placement.owner_by_key["a0"])
            return ["a0"]

    with pytest.raises(RuntimeError, match="does not converge"):
        run_until_stable(MovesBackAndForth(), placement_of(a=[1.0], b=[]))


@pytest.mark.heavy
@pytest.mark.skipif(not solver.is_installed(), reason="OR-tools is not installed")
def test_the_solver_finds_the_best_placement_of_a_few_shards() -> None:
    best = solver.improve(placement_of(a=[3, 3, 2, 2, 2], b=[]), seconds=1)
    assert best.hottest_load == 6  # 3 + 3 and 2 + 2 + 2


@pytest.mark.skipif(not solver.is_installed(), reason="OR-tools is not installed")
def test_the_solver_lowers_the_spread_even_if_one_shard_fixes_the_highest_load() -> None:
    greedy = Placement.heaviest_first(placement_of(a=[9, 3, 3, 2, 2, 2]).load_by_key, 3)
    assert sorted(greedy.executor_loads) == [5, 7, 9]
    best = solver.lower_spread(greedy, seconds=1)
    assert sorted(best.executor_loads) == [6, 6, 9]
    assert best.spread == pytest.approx(2**0.5 / 7)
