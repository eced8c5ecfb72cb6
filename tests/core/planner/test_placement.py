"""How the planner chooses owners for unassigned shards.

`place` takes the shards, the executors, and each executor's present `loads` and shard `counts`. An
executor that is missing from those is empty. `ramps` limit what executors in their ramp-up may
still receive: a `count` of shards or a `load`, but `at_least` some shards whatever their load.
"""

from collections import Counter

import pytest

from coordinator.core.planner import (
    Placements,
    PlanExecutor,
    PlanShard,
    RampAllowance,
    ShardHold,
    place,
)
from coordinator.core.planner.move_limits import RampUse

A, B, C = PlanExecutor("a"), PlanExecutor("b"), PlanExecutor("c")


def shards_with_loads(*loads: float) -> list[PlanShard]:
    """Shards s0, s1, ... with these loads."""
    return [PlanShard(f"s{index}", load) for index, load in enumerate(loads)]


def target_by_key(result: Placements) -> dict[str, str]:
    return {placement.key: placement.target for placement in result.placed}


def targets_in_order(result: Placements) -> list[str]:
    return [placement.target for placement in result.placed]


def test_shards_go_heaviest_first_to_the_least_loaded_executor() -> None:
    result = place(shards_with_loads(1, 5, 3), [A, B, C], loads={"a": 4.0, "b": 1.0}, counts={})
    assert [(placement.key, placement.target, placement.load) for placement in result.placed] == [
        ("s1", "c", 5),
        ("s2", "b", 3),
        ("s0", "a", 1),
    ]
    assert result.unplaced == ()


def test_a_tie_in_load_goes_to_the_executor_with_fewer_shards() -> None:
    result = place(shards_with_loads(1), [A, B, C], loads={}, counts={"a": 1, "b": 1})
    assert target_by_key(result) == {"s0": "c"}


def test_a_tie_in_load_and_shards_goes_to_the_first_name() -> None:
    result = place(shards_with_loads(1), [C, B, A], loads={}, counts={})
    assert target_by_key(result) == {"s0": "a"}


# Each executor's zone is the first letter of its name.
IN_THREE_ZONES = [PlanExecutor(name, zone=name[0]) for name in ("x1", "x2", "x3", "y1", "y2", "z1")]


def test_ties_go_to_each_zone_in_turn_whatever_the_order_of_the_input() -> None:
    result = place(shards_with_loads(6, 5, 4, 3, 2, 1), IN_THREE_ZONES, loads={}, counts={})
    assert targets_in_order(result) == ["x1", "y1", "z1", "x2", "y2", "x3"]
    result = place(shards_with_loads(5, 4, 3), IN_THREE_ZONES[::-1], loads={}, counts={})
    assert targets_in_order(result) == ["x1", "y1", "z1"]


def test_a_lower_load_matters_more_than_the_turn_of_a_zone() -> None:
    loads = {"x1": 1.0, "y1": 1.0, "z1": 2.0}
    result = place(shards_with_loads(1), IN_THREE_ZONES, loads=loads, counts={})
    assert targets_in_order(result) == ["x2"]


def test_shards_without_any_known_load_are_spread_by_count() -> None:
    result = place(shards_with_loads(*[0.0] * 7), [A, B, C], loads={}, counts={"a": 2})
    # With the two shards that a already has, each executor ends with three.
    assert Counter(targets_in_order(result)) == {"a": 1, "b": 3, "c": 3}


def test_shards_with_almost_no_load_do_not_all_go_to_the_least_loaded_executor() -> None:
    loads = {"a": 10.0, "b": 10.0, "c": 9.0}
    result = place(shards_with_loads(*[1e-9] * 30), [A, B, C], loads=loads, counts={})
    assert Counter(targets_in_order(result)) == {"a": 10, "b": 10, "c": 10}


def test_executors_get_shards_in_proportion_to_their_capacity() -> None:
    executors = [PlanExecutor("large", capacity=3.0), PlanExecutor("small", capacity=1.0)]
    result = place(shards_with_loads(*[1.0] * 8), executors, loads={}, counts={})
    assert Counter(targets_in_order(result)) == {"large": 6, "small": 2}


def test_a_closed_executor_gets_nothing() -> None:
    closed = PlanExecutor("closed", is_open=False)
    result = place(shards_with_loads(1), [closed, B], loads={"b": 9.0}, counts={})
    assert target_by_key(result) == {"s0": "b"}
    result = place(shards_with_loads(2, 1), [closed], loads={}, counts={})
    assert result.placed == ()
    assert result.unplaced == ("s0", "s1")


def test_a_ban_applies_only_to_its_shard() -> None:
    shards = [PlanShard("x", load=2.0, banned=frozenset({"a", "b"})), PlanShard("y", load=1.0)]
    result = place(shards, [A, B, C], loads={"c": 50.0}, counts={})
    assert target_by_key(result) == {"x": "c", "y": "a"}


def test_a_shard_that_is_banned_everywhere_stays_unplaced() -> None:
    shard = PlanShard("x", load=1.0, banned=frozenset({"a", "b", "c"}))
    assert place([shard], [A, B, C], loads={}, counts={}).unplaced == ("x",)


def test_a_hold_does_not_keep_an_unassigned_shard_from_being_placed() -> None:
    shard = PlanShard("x", load=1.0, hold=ShardHold.PINNED)
    assert target_by_key(place([shard], [A, B, C], loads={}, counts={})) == {"x": "a"}


@pytest.mark.parametrize(
    ("shard_loads", "ramp", "keys_on_c"),
    [
        pytest.param([1, 1, 1, 1], RampAllowance(count=2), ["s0", "s1"], id="by count"),
        pytest.param([3, 2, 1], RampAllowance(load=4.0), ["s0", "s2"], id="by load"),
        pytest.param(
            [5, 0], RampAllowance(load=3.0, at_least=1), ["s0"], id="one despite its load"
        ),
    ],
)
def test_a_ramp_limits_what_a_new_executor_gets(
    shard_loads: list[float], ramp: RampAllowance, keys_on_c: list[str]
) -> None:
    loads = {"a": 10.0, "b": 10.0}  # without the ramp, c would get every shard
    result = place(shards_with_loads(*shard_loads), [A, B, C], loads, counts={}, ramps={"c": ramp})
    assert [placement.key for placement in result.placed if placement.target == "c"] == keys_on_c


def test_what_exceeds_the_ramp_of_the_only_executor_stays_unplaced() -> None:
    ramps = {"c": RampAllowance(count=1)}
    result = place(shards_with_loads(1, 1), [C], loads={}, counts={}, ramps=ramps)
    assert target_by_key(result) == {"s0": "c"}
    assert result.unplaced == ("s1",)


def test_an_executor_whose_ramp_is_used_up_is_not_checked_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rechecking 1,000 such executors for each of 1,000 shards would take a second."""
    checked_executors = []
    has_room = RampUse.has_room

    def recording_has_room(ramps: RampUse, executor: str, load: float) -> bool:
        checked_executors.append(executor)
        return has_room(ramps, executor, load)

    monkeypatch.setattr(RampUse, "has_room", recording_has_room)
    ramps = {f"e{number:03}": RampAllowance(count=0) for number in range(99)}
    # The only executor with room has the highest load, so the others are tried before it.
    executors = [PlanExecutor(name) for name in [*ramps, "busy"]]
    shards = shards_with_loads(*[1.0] * 100)
    result = place(shards, executors, loads={"busy": 1e9}, counts={}, ramps=ramps)
    assert set(targets_in_order(result)) == {"busy"}
    assert len(checked_executors) <= len(executors) + len(shards)


def test_placing_nothing_needs_no_executors() -> None:
    assert place([], [], loads={}, counts={}).placed == ()
