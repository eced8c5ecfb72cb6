"""With water marks, only an executor that has passed the high mark sheds load, down to the low one.

Every executor has a capacity of 1 unless a test says otherwise. The marks are 75 and 65, so that
loads are whole numbers. `shedding` names the executors that passed the high mark in earlier passes.
"""

from dataclasses import replace

import pytest

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    PlanOptions,
    ShardHold,
    StopReason,
    WaterMarks,
    find_shedding,
    list_rejections,
    plan_pass,
)
from tests.core.planner.fleets import fleet_with_loads

OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100, marks=WaterMarks(75, 65))


def plan(fleet, shedding=(), **changes):
    marks = replace(OPTIONS.marks, shedding=frozenset(shedding))
    return plan_pass(fleet.executors, fleet.holdings, replace(OPTIONS, marks=marks, **changes))


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize(
    ("load", "shedding", "load_after"),
    [(75, "", 75), (76, "", 65), (70, "a", 65), (65, "a", 65)],
)
def test_an_executor_sheds_from_above_the_high_mark_to_the_low_one(
    load, shedding, load_after, is_urgent
):
    fleet = fleet_with_loads(a=[1] * load, b=[])
    moves = plan(fleet, shedding, is_urgent=is_urgent).moves
    assert fleet.after_moves(moves).loads["a"] == load_after


def test_a_hotter_executor_that_has_not_passed_the_high_mark_keeps_its_load():
    result = plan(fleet_with_loads(a=[1] * 74, b=[1] * 67, c=[]), shedding="b")
    assert [move.source for move in result.moves] == ["b", "b"]
    assert (result.stop, result.blocked) == (StopReason.BELOW_HIGH_MARK, None)


def test_the_marks_are_utilisations():
    fleet = fleet_with_loads(a=[50, 50], b=[40, 40], c=[]).with_executors_changed("a", capacity=2)
    assert find_shedding(fleet.executors, fleet.holdings, OPTIONS.marks) == {"b"}


def test_idle_shards_stay_too():
    fleet = fleet_with_loads(a=[10] + [0] * 50, b=[10])
    assert plan_pass(fleet.executors, fleet.holdings, replace(OPTIONS, marks=None)).moves
    assert plan(fleet).moves == ()


def test_neither_the_start_gap_nor_the_heavy_shards_of_others_keep_light_shards_in_place():
    fleet = fleet_with_loads(a=[0.25] * 304, b=[30, 25], c=[30, 25], d=[30, 25])
    assert fleet.after_moves(plan(fleet, start_gap=5.0).moves).loads["a"] == 65


def test_a_fleet_above_the_high_mark_is_still_levelled():
    fleet = fleet_with_loads(a=[10] * 30, b=[])
    assert fleet.after_moves(plan(fleet).moves).loads == {"a": 150, "b": 150}


@pytest.mark.parametrize(
    ("fleet", "reason"),
    [
        (fleet_with_loads(a=[1] * 76, b=[1] * 74), BlockedReason.NO_TARGET),
        (fleet_with_loads(a=[80], b=[1]), BlockedReason.FLOOR),
        (
            fleet_with_loads(a=[40, 40], b=[]).with_all_shards_changed(
                on="a", hold=ShardHold.PINNED
            ),
            BlockedReason.PINNED,
        ),
        (fleet_with_loads(a=[70], b=[1]), None),
    ],
)
def test_only_an_executor_above_the_high_mark_is_reported_as_blocked(fleet, reason):
    result = plan(fleet, shedding="a")
    assert (result.moves, result.blocked) == ((), reason and BlockedExecutor("a", reason))


def test_rejected_moves_name_the_high_mark():
    fleet = fleet_with_loads(a=[40, 30], b=[])
    rejections = list_rejections(fleet.executors, fleet.holdings, OPTIONS, plan(fleet))
    assert [rejection.rule for rejection in rejections] == ["below_high_mark"] * 2
