"""The balancer obeys the restrictions on shards and executors, and reports what blocks it.

`plan_tuning` plans one ordinary pass of the balancer, which evens out the executors' loads.

`fleet_with_loads(a=[4, 3], b=[])` gives executor a the shards a0 and a1 with these loads, and b
none. A shard with a `hold` may not move, and `banned` names executors that it may not move to.
An executor may receive shards if it `is_open`, and give them up if it `is_source`. One whose
utilisation is at most the `quiet_mark` keeps its shards.

`plan.stop` says why a plan ends: `LEVEL` if the loads are close enough, and `NOTHING_WORTH_IT` if
they are not but no allowed move helps. `plan.blocked` says why the hottest executor is not
relieved.
"""

import pytest

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    PlanShard,
    RampAllowance,
    ShardHold,
    StopReason,
)
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
    fleet_with_shards,
    keys_sources_and_targets,
    plan_tuning,
)


def test_executors_at_or_under_the_quiet_mark_are_left_alone() -> None:
    uneven = fleet_with_loads(a=[0.3, 0.2], b=[0.1])
    assert plan_tuning(uneven, quiet_mark=0.5).stop is StopReason.QUIET
    assert plan_tuning(uneven, quiet_mark=0.5).blocked is None
    assert keys_sources_and_targets(plan_tuning(uneven, quiet_mark=0.4999)) == [("a1", "a", "b")]


def test_a_plan_ends_at_the_quiet_mark() -> None:
    plan = plan_tuning(fleet_with_loads(a=[0.4, 0.3, 0.2], b=[0.1]), quiet_mark=0.65)
    assert keys_sources_and_targets(plan) == [("a1", "a", "b")]
    assert plan.stop is StopReason.QUIET


def test_a_blocked_hot_executor_causes_no_moves_among_quiet_ones() -> None:
    plan = plan_tuning(fleet_with_loads(a=[2.0], b=[0.3, 0.2], c=[0.1]), quiet_mark=0.5)
    assert plan.stop is StopReason.NOTHING_WORTH_IT
    assert plan.moves == ()


@pytest.mark.parametrize(
    ("hold", "reason"),
    [
        (ShardHold.PINNED, BlockedReason.PINNED),
        (ShardHold.COOLDOWN, BlockedReason.COOLDOWN),
        (ShardHold.UNMEASURED, BlockedReason.STALE_DATA),
        (ShardHold.IN_FLIGHT, BlockedReason.IN_FLIGHT),
        (ShardHold.BUSY, BlockedReason.BUSY),
        (ShardHold.FAILING, BlockedReason.FAILING),
        (ShardHold.FAILED_STOP, BlockedReason.FAILED_STOP),
    ],
)
def test_held_shards_count_as_load_and_are_reported_as_the_blocker(
    hold: ShardHold, reason: BlockedReason
) -> None:
    fleet = fleet_with_loads(a=[3, 2, 1], b=[1]).with_all_shards_changed(on="a", hold=hold)
    plan = plan_tuning(fleet)
    assert plan.moves == ()
    assert plan.stop is StopReason.NOTHING_WORTH_IT
    assert plan.before.hottest == "a"
    assert plan.blocked == BlockedExecutor("a", reason)


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ({"budget": 0}, BlockedReason.BUDGET),
        ({"budget": 0, "budget_reason": BlockedReason.FAILED_STOP}, BlockedReason.FAILED_STOP),
        ({"per_executor": 0}, BlockedReason.BUDGET),
        ({"ramps": {"b": RampAllowance(count=0)}}, BlockedReason.RAMP_UP),
    ],
)
def test_the_limit_that_was_reached_is_reported_as_the_blocker(limit, reason) -> None:
    plan = plan_tuning(fleet_with_loads(a=[3, 2, 1], b=[1]), **limit)
    assert plan.blocked == BlockedExecutor("a", reason)


def test_an_executor_with_one_hot_shard_is_blocked_by_its_size_and_not_by_its_cooldown() -> None:
    fleet = fleet_with_shards(a=[PlanShard("x", load=1.0, hold=ShardHold.COOLDOWN)], b=[])
    # `FLOOR` means that the shard would overload any other executor just as much.
    assert plan_tuning(fleet).blocked == BlockedExecutor("a", BlockedReason.FLOOR)


def test_the_reported_hold_is_that_of_a_shard_whose_move_would_help() -> None:
    fleet = fleet_with_shards(
        a=[
            PlanShard("too heavy", load=9.0),
            PlanShard("would help", load=3.0, hold=ShardHold.PINNED),
            PlanShard("too light", load=0.01, hold=ShardHold.COOLDOWN),
        ],
        b=[PlanShard("x", load=4.0, hold=ShardHold.PINNED)],
    )
    assert plan_tuning(fleet).blocked == BlockedExecutor("a", BlockedReason.PINNED)


def test_banned_executors_are_never_targets() -> None:
    fleet = fleet_with_loads(a=[3, 2, 1], b=[1], c=[4])
    plan = plan_tuning(fleet.with_all_shards_changed(on="a", banned=frozenset({"b"})))
    assert {move.target for move in plan.moves if move.source == "a"} == {"c"}
    plan = plan_tuning(fleet.with_all_shards_changed(on="a", banned=frozenset({"b", "c"})))
    assert plan.blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)


def test_the_next_best_shard_moves_if_the_best_is_banned() -> None:
    fleet = fleet_with_loads(a=[5, 4, 3, 2, 1], b=[8])
    assert keys_sources_and_targets(plan_tuning(fleet)) == [("a2", "a", "b")]
    plan = plan_tuning(fleet.with_shards_changed("a2", banned=frozenset({"b"})))
    assert keys_sources_and_targets(plan) == [("a1", "a", "b")]


@pytest.mark.parametrize("banned_count", [15, 16, 40])
def test_the_search_passes_any_number_of_banned_shards(banned_count: int) -> None:
    # The search goes down from the load that would make a and b equal, and so reaches all these
    # heavier shards before the allowed one.
    banned = [
        PlanShard(f"a{index:02d}", load=2.0 + index, banned=frozenset({"b"}))
        for index in range(banned_count)
    ]
    plan = plan_tuning(fleet_with_shards(a=[PlanShard("allowed", load=1.0), *banned], b=[]))
    assert keys_sources_and_targets(plan) == [("allowed", "a", "b")]


def test_an_executor_without_a_target_is_tried_again_when_another_becomes_the_coldest() -> None:
    # With `cold=1` only the coldest executor is tried as a target. That is c, from which a's
    # shards are banned. Once b has moved load to c, d is the coldest.
    fleet = fleet_with_loads(a=[5, 2, 2, 2], b=[4, 2, 2, 2], c=[1], d=[2])
    plan = plan_tuning(fleet.with_all_shards_changed(on="a", banned=frozenset({"c"})), cold=1)
    assert plan.moves[0].source == "b"
    assert "a" in {move.source for move in plan.moves}


def test_a_closed_executor_is_relieved_and_receives_nothing() -> None:
    fleet = fleet_with_loads(a=[3, 2, 2, 1], b=[1], c=[])
    plan = plan_tuning(fleet.with_executors_changed("a", is_open=False))
    assert {move.source for move in plan.moves} == {"a"}
    plan = plan_tuning(fleet.with_executors_changed("c", is_open=False))
    assert {move.target for move in plan.moves} == {"b"}


def test_an_executor_that_is_not_a_source_keeps_its_shards() -> None:
    fleet = fleet_with_loads(a=[3, 2, 2, 1], b=[1], c=[4, 1, 1])
    plan = plan_tuning(fleet.with_executors_changed("a", is_source=False))
    assert {move.source for move in plan.moves} == {"c"}


def test_an_executor_that_is_neither_open_nor_a_source_is_left_out_of_the_statistics() -> None:
    fleet = fleet_with_loads(a=[90], b=[1, 1], c=[1, 1])
    plan = plan_tuning(fleet.with_executors_changed("a", is_source=False, is_open=False))
    assert plan.stop is StopReason.LEVEL
    assert plan.before.hottest_utilisation == 2.0


def test_shards_of_an_unknown_executor_are_left_out() -> None:
    fleet = fleet_with_loads(a=[2, 2], b=[2, 2])
    shards = {**fleet.shards, "unknown": [PlanShard("x", load=50.0)]}
    plan = plan_tuning(Fleet(fleet.executors, shards))
    assert plan.stop is StopReason.LEVEL
    assert plan.before.total == 8.0


def test_a_plan_reports_that_no_executor_is_open() -> None:
    plan = plan_tuning(fleet_with_loads(a=[3, 2]).with_executors_changed("a", is_open=False))
    assert plan.stop is StopReason.NO_EXECUTORS
    assert plan.blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)


def test_nothing_is_blocked_in_a_fleet_without_executors() -> None:
    plan = plan_tuning(Fleet(executors=(), shards={}))
    assert plan.stop is StopReason.NO_EXECUTORS
    assert plan.blocked is None


def test_nothing_is_blocked_if_no_executor_is_a_source() -> None:
    fleet = fleet_with_loads(a=[9], b=[1]).with_executors_changed("a", "b", is_source=False)
    plan = plan_tuning(fleet)
    assert plan.stop is StopReason.LEVEL
    assert plan.blocked is None
