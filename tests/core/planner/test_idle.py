"""The planner evens out shard counts by moving idle shards, which have almost no load.

An executor gives up idle shards while it has more than 1.25 times the mean count, plus one.
`fleet_with_loads(a=[0.0, 0.0], b=[1.0])` gives executor a two idle shards, and b one loaded shard.
"""

from dataclasses import replace

import pytest

from coordinator.core.planner import (
    Holdings,
    MoveReason,
    PlanOptions,
    RampAllowance,
    ShardHold,
    plan_pass,
)
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
    plan_idle_levelling,
)

SIXTY_IDLE_ON_A = fleet_with_loads(a=[0.0] * 60, b=[1.0], c=[1.0])


def shard_counts_after_plan(fleet: Fleet, **options: object) -> dict[str, int]:
    """Plan and apply the moves of idle shards. `options` are fields of `PlanOptions`."""
    moves = plan_idle_levelling(fleet, **options)
    assert all(move.reason is MoveReason.LEVEL_IDLE for move in moves)
    return {name: len(owned) for name, owned in fleet.after_moves(moves).shards.items()}


def test_an_executor_gives_up_only_its_excess_of_idle_shards() -> None:
    counts = shard_counts_after_plan(SIXTY_IDLE_ON_A)
    assert counts["a"] == max(counts.values()) == 26  # 1.25 * 62 / 3 + 1 = 26.8


@pytest.mark.parametrize(("a", "b", "c"), [(5, 3, 3), (4, 4, 4), (3, 1, 1), (1, 0, 0)])
def test_nearly_even_counts_are_left_alone(a: int, b: int, c: int) -> None:
    fleet = fleet_with_loads(a=[0.0] * a, b=[0.0] * b, c=[0.0] * c)
    assert shard_counts_after_plan(fleet) == {"a": a, "b": b, "c": c}


def test_loaded_shards_are_not_moved_to_even_out_counts() -> None:
    assert plan_idle_levelling(fleet_with_loads(a=[1.0] * 50, b=[50.0])) == ()


def test_held_and_banned_idle_shards_stay() -> None:
    fleet = fleet_with_loads(a=[0.0] * 20, b=[])
    assert plan_idle_levelling(fleet.with_all_shards_changed(on="a", hold=ShardHold.PINNED)) == ()
    assert plan_idle_levelling(fleet.with_all_shards_changed(on="a", banned=frozenset({"b"}))) == ()


def test_an_executor_that_may_not_give_up_shards_keeps_its_idle_ones() -> None:
    fleet = fleet_with_loads(a=[0.0] * 20, b=[]).with_executors_changed("a", is_source=False)
    assert plan_idle_levelling(fleet) == ()


def test_the_budget_limits_the_number_of_moves() -> None:
    assert shard_counts_after_plan(SIXTY_IDLE_ON_A, budget=3)["a"] == 60 - 3


def test_the_limit_on_concurrent_handoffs_per_executor_applies_to_sources_and_targets() -> None:
    # `per_executor` is that limit, and `in_flight` counts the handoffs that are already running.
    assert shard_counts_after_plan(SIXTY_IDLE_ON_A, per_executor=3)["a"] == 60 - 3
    with_busy_targets = SIXTY_IDLE_ON_A.with_executors_changed("b", "c", in_flight=1)
    assert plan_idle_levelling(with_busy_targets, per_executor=1) == ()


def test_an_executor_in_its_ramp_up_receives_no_more_than_its_allowance() -> None:
    ramps = {"b": RampAllowance(count=3), "c": RampAllowance(count=2)}
    assert shard_counts_after_plan(SIXTY_IDLE_ON_A, ramps=ramps) == {
        "a": 55,
        "b": 1 + 3,
        "c": 1 + 2,
    }


def test_no_move_raises_the_highest_load() -> None:
    # b and c are the hottest executors, so even these tiny loads would raise the maximum.
    assert plan_idle_levelling(fleet_with_loads(a=[1e-5] * 60, b=[1.0], c=[1.0])) == ()


def test_nothing_moves_without_an_open_executor() -> None:
    fleet = fleet_with_loads(a=[0.0]).with_executors_changed("a", is_open=False)
    assert plan_idle_levelling(fleet) == ()


def test_an_executor_with_four_times_the_capacity_may_have_four_times_the_shards() -> None:
    fleet = fleet_with_loads(a=[0.0] * 20, b=[0.0] * 5).with_executors_changed("a", capacity=4.0)
    assert plan_idle_levelling(fleet) == ()


@pytest.mark.parametrize(("start_load", "count"), [(0.1, 10), (0.3, 1)], ids=["quiet", "busy"])
def test_tasks_spread_to_the_hottest_executor_while_it_is_quiet(start_load, count):
    fleet = fleet_with_loads(a=[0.001] * 19, b=[start_load])
    options = {"is_urgent": True, "quiet_mark": 0.25, "spreading": frozenset("ab")}
    assert shard_counts_after_plan(fleet, **options)["b"] == count


def keys_moved_urgently(fleet, spreading, **restrictions):
    """Plan with the default gaps and quiet mark. `restrictions` are fields of `Holdings`."""
    holdings = replace(Holdings.of(fleet.shards), **restrictions)
    urgent = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=32, is_urgent=True, evens_counts=True)
    options = replace(urgent, quiet_mark=0.25, spreading=frozenset(spreading))
    return {move.key for move in plan_pass(fleet.executors, holdings, options).moves}


@pytest.mark.parametrize(("spreading", "count"), [("ab", 10), ("", 3)], ids=["jobs", "connections"])
def test_shards_with_jobs_move_last_and_those_with_connections_stay(spreading, count):
    fleet = fleet_with_loads(a=[0.0] * 20, b=[])
    keys = [shard.key for shard in fleet.shards["a"]]
    moved = keys_moved_urgently(fleet, spreading, connected=frozenset(keys[3:]))
    assert len(moved) == count
    assert moved >= set(keys[:3])


@pytest.mark.parametrize("load", [0.0, 0.0001, 0.004], ids=["idle", "light", "heavy"])
@pytest.mark.parametrize("first", [0, 90, 180])
def test_the_few_shards_that_an_empty_executor_lists_are_found(load, first):
    fleet = fleet_with_loads(a=[load] * 201, b=[load] * 200, new=[])
    listed = set(sorted(shard.key for shard in fleet.shards["b"])[first : first + 20])
    keys = {shard.key for owned in fleet.shards.values() for shard in owned}
    bans = dict.fromkeys(keys - listed, frozenset({"new"}))
    assert keys_moved_urgently(fleet, fleet.shards, bans=bans) >= listed
