"""Examples of placement, idle levelling, fleet statistics, balance bounds and the move budget.

`place(shards, executors, loads, counts, ramps)` chooses owners for unassigned shards, given each
executor's present load and shard count. A ramp limits what a newly joined executor may receive.
`fleet_with_loads(a=[3, 2], b=[])` builds executors from the loads of their shards.

An open executor may receive shards; a closed one may not. A shard's `banned` names the executors
that it may not go to, and its hold is a reason why balancing may not move it.
"""

import pytest

from coordinator.core.planner import (
    ImbalanceBound,
    MoveBudget,
    MoveReason,
    PlanExecutor,
    PlanShard,
    RampAllowance,
    ShardHold,
    best_possible,
    fleet_stats,
    hash_place,
    place,
)
from coordinator.core.planner.limits import RampUse
from tests.core.planner.fleets import Fleet, apply_moves, fleet_with_loads, level_idle, waterfill


def unassigned(*loads: float, banned: frozenset[str] = frozenset()) -> list[PlanShard]:
    """Shards s0, s1, ... with these loads."""
    return [PlanShard(f"s{at}", load, banned=banned) for at, load in enumerate(loads)]


def placed(result: object) -> dict[str, str]:
    """The chosen executor by shard key."""
    return {placement.key: placement.target for placement in result.placed}  # type: ignore[attr-defined]


EXECUTORS_ABC = [PlanExecutor("a"), PlanExecutor("b"), PlanExecutor("c")]


# Placement.


def test_unassigned_shards_go_heaviest_first_to_the_least_loaded() -> None:
    result = place(unassigned(1, 5, 3), EXECUTORS_ABC, loads={"a": 4.0, "b": 1.0}, counts={})
    assert [(placement.key, placement.target, placement.load) for placement in result.placed] == [
        ("s1", "c", 5),
        ("s2", "b", 3),
        ("s0", "a", 1),
    ]
    assert result.unplaced == ()


def test_ties_go_to_fewer_shards_and_then_by_name() -> None:
    assert placed(place(unassigned(1), EXECUTORS_ABC, loads={}, counts={"a": 1, "b": 1})) == {
        "s0": "c"
    }
    assert placed(place(unassigned(1), EXECUTORS_ABC[::-1], loads={}, counts={})) == {"s0": "a"}


def test_ties_go_to_each_zone_in_turn() -> None:
    zones = {"a1": "x", "a2": "x", "a3": "x", "b1": "y", "b2": "y", "c1": "z"}
    executors = [PlanExecutor(name, zone=zone) for name, zone in zones.items()]
    targets = list(
        placed(place(unassigned(5, 4, 3), executors[::-1], loads={}, counts={})).values()
    )
    # All executors are empty. The a, b and c executors are in three different zones.
    assert targets == ["a1", "b1", "c1"]
    every = list(
        placed(place(unassigned(6, 5, 4, 3, 2, 1), executors, loads={}, counts={})).values()
    )
    assert every == ["a1", "b1", "c1", "a2", "b2", "a3"]
    # A lower load still comes before the turn of a zone.
    busy = place(unassigned(1), executors, loads={"a1": 1.0, "b1": 1.0, "c1": 2.0}, counts={})
    assert list(placed(busy).values()) == ["a2"]


def test_shards_without_any_known_load_are_spread_by_count() -> None:
    result = place(unassigned(*[0.0] * 7), EXECUTORS_ABC, loads={}, counts={"a": 2})
    targets = list(placed(result).values())
    # With the two shards that a already has, each executor ends with three.
    assert {name: targets.count(name) for name in "abc"} == {"a": 1, "b": 3, "c": 3}


def test_idle_shards_do_not_pile_up_on_the_least_loaded() -> None:
    result = place(
        unassigned(*[1e-9] * 30), EXECUTORS_ABC, loads={"a": 10.0, "b": 10.0, "c": 9.0}, counts={}
    )
    targets = list(placed(result).values())
    assert [targets.count(name) for name in "abc"] == [10, 10, 10]


def test_a_larger_executor_is_sent_more() -> None:
    executors = [PlanExecutor("large", capacity=3.0), PlanExecutor("small", capacity=1.0)]
    targets = list(placed(place(unassigned(*[1.0] * 8), executors, loads={}, counts={})).values())
    # Three quarters of the eight shards.
    assert targets.count("large") == 6


def test_closed_executors_are_sent_nothing() -> None:
    executors = [PlanExecutor("a", is_open=False), PlanExecutor("b")]
    assert placed(place(unassigned(1), executors, loads={"b": 9.0}, counts={})) == {"s0": "b"}
    result = place(unassigned(2, 1), executors[:1], loads={}, counts={})
    assert result.placed == ()
    assert result.unplaced == ("s0", "s1")


def test_a_ban_applies_only_to_its_shard() -> None:
    shards = [PlanShard("x", 2.0, banned=frozenset("ab")), PlanShard("y", 1.0)]
    assert placed(place(shards, EXECUTORS_ABC, loads={"c": 50.0}, counts={})) == {
        "x": "c",
        "y": "a",
    }
    assert place(
        unassigned(1, banned=frozenset("abc")), EXECUTORS_ABC, loads={}, counts={}
    ).unplaced == ("s0",)


def test_a_hold_does_not_keep_an_unassigned_shard_from_being_placed() -> None:
    assert placed(
        place([PlanShard("x", 1.0, ShardHold.PINNED)], EXECUTORS_ABC, loads={}, counts={})
    ) == {"x": "a"}


def test_a_ramp_limits_what_a_newly_joined_executor_is_sent() -> None:
    loads = {"a": 10.0, "b": 10.0}
    # c is empty and would get every shard. A count limits it to two.
    by_count = place(
        unassigned(1, 1, 1, 1),
        EXECUTORS_ABC,
        loads=loads,
        counts={},
        ramps={"c": RampAllowance(count=2)},
    )
    assert list(placed(by_count).values()).count("c") == 2
    # An allowed load of 4 takes the shards of 3 and 1, but not that of 2.
    by_load = place(
        unassigned(3, 2, 1),
        EXECUTORS_ABC,
        loads=loads,
        counts={},
        ramps={"c": RampAllowance(load=4.0)},
    )
    assert [key for key, target in placed(by_load).items() if target == "c"] == ["s0", "s2"]
    # `at_least` admits one shard even if it exceeds the allowed load.
    result = place(
        unassigned(5, 0),
        EXECUTORS_ABC,
        loads=loads,
        counts={},
        ramps={"c": RampAllowance(load=3.0, at_least=1)},
    )
    assert [key for key, target in placed(result).items() if target == "c"] == ["s0"]
    # If only c exists, what exceeds its ramp stays unplaced.
    outcome = place(
        unassigned(1, 1),
        EXECUTORS_ABC[2:],
        loads={},
        counts={},
        ramps={"c": RampAllowance(count=1)},
    )
    assert (len(outcome.placed), outcome.unplaced) == (1, ("s1",))


def test_full_executors_are_not_checked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rechecking 1,000 full executors for each of 1,000 shards would take a second."""
    calls = 0
    has_room = RampUse.has_room

    def counted(use: RampUse, executor: str, load: float) -> bool:
        nonlocal calls
        calls += 1
        return has_room(use, executor, load)

    monkeypatch.setattr(RampUse, "has_room", counted)
    executors = [PlanExecutor(f"e{number:03}") for number in range(100)]
    full = {spec.name: RampAllowance(count=0) for spec in executors[:99]}
    result = place(unassigned(*[1.0] * 100), executors, loads={"e099": 1e9}, counts={}, ramps=full)
    assert set(placed(result).values()) == {"e099"}
    # About one check per executor and one per shard, instead of 100 * 100.
    assert calls <= 200


def test_placing_nothing_needs_no_executors() -> None:
    assert place([], [], loads={}, counts={}).placed == ()


def test_hashing_over_no_executors_places_nothing() -> None:
    assert hash_place(["k"], []) == {}


def test_hashing_counts_an_executor_named_twice_once() -> None:
    assert hash_place(["k"], ["a", "a", "b"]) == hash_place(["k"], ["b", "a"])


# Idle levelling evens out shard counts by moving shards with almost no load. An executor gives up
# idle shards while it is above the band: 1.25 times the mean count, plus one.


def counts_after_levelling(layout: Fleet, **options: object) -> list[int]:
    """Level the idle shards and return each executor's shard count."""
    merged = {"stop_gap": 0.1, "budget": 1000, **options}
    moves = level_idle(layout.executors, layout.shards, **merged)  # type: ignore[arg-type]
    assert all(move.reason is MoveReason.LEVEL_IDLE for move in moves)
    after = apply_moves(layout.shards, moves)
    return [len(after[spec.name]) for spec in layout.executors]


def test_excess_idle_shards_are_reduced_to_the_band() -> None:
    unbalanced = fleet_with_loads(a=[0.0] * 60, b=[1.0], c=[1.0])
    assert max(counts_after_levelling(unbalanced)) == 26  # 1.25 * 62 / 3 + 1 = 26.8
    # With a budget of three moves, a keeps 57 of its 60 shards.
    assert counts_after_levelling(unbalanced, budget=3)[0] == 57


@pytest.mark.parametrize("shard_counts", [(5, 3, 3), (4, 4, 4), (3, 1, 1), (1, 0, 0)])
def test_counts_within_the_band_are_left_alone(shard_counts: tuple[int, int, int]) -> None:
    layout = fleet_with_loads(
        **{name: [0.0] * count for name, count in zip("abc", shard_counts, strict=True)}
    )
    assert counts_after_levelling(layout) == list(shard_counts)


def test_loaded_shards_are_not_levelled_by_count() -> None:
    assert counts_after_levelling(fleet_with_loads(a=[1.0] * 50, b=[50.0])) == [50, 1]


def test_held_and_banned_idle_shards_stay() -> None:
    executors = fleet_with_loads(a=[], b=[]).executors
    held = [PlanShard(f"h{at}", 0.0, ShardHold.PINNED) for at in range(20)]
    assert counts_after_levelling(Fleet(executors, {"a": held, "b": []})) == [20, 0]
    banned = [PlanShard(f"h{at}", 0.0, banned=frozenset("b")) for at in range(20)]
    assert counts_after_levelling(Fleet(executors, {"a": banned, "b": []})) == [20, 0]


def test_an_executor_that_may_not_give_up_shards_keeps_its_idle_ones() -> None:
    layout = fleet_with_loads(a=[0.0] * 20, b=[])
    fixed = Fleet((PlanExecutor("a", is_source=False), PlanExecutor("b")), layout.shards)
    assert counts_after_levelling(fixed) == [20, 0]


def test_idle_levelling_obeys_the_handoff_limit() -> None:
    unbalanced = fleet_with_loads(a=[0.0] * 60, b=[1.0], c=[1.0])
    # `per_executor` limits the concurrent handoffs of each executor, here those of a.
    assert counts_after_levelling(unbalanced, per_executor=3)[0] == 57
    # Both targets already have their one allowed handoff in flight.
    busy = Fleet(
        (PlanExecutor("a"), PlanExecutor("b", in_flight=1), PlanExecutor("c", in_flight=1)),
        unbalanced.shards,
    )
    assert counts_after_levelling(busy, per_executor=1) == [60, 1, 1]


def test_idle_levelling_fills_a_newcomer_no_faster_than_its_ramp() -> None:
    unbalanced = fleet_with_loads(a=[0.0] * 60, b=[1.0], c=[1.0])
    slow = counts_after_levelling(
        unbalanced, ramps={"b": RampAllowance(count=3), "c": RampAllowance(count=2)}
    )
    # b and c each had one shard, and receive only the three and two that their ramps allow.
    assert slow == [55, 4, 3]


def test_idle_levelling_never_lifts_an_executor_above_the_hottest() -> None:
    # b and c are the hottest executors, so even this load would raise the maximum.
    light = 1e-5
    layout = fleet_with_loads(a=[light] * 60, b=[1.0], c=[1.0])
    assert counts_after_levelling(layout) == [60, 1, 1]


def test_without_open_executors_nothing_is_levelled() -> None:
    shut = [PlanExecutor("a", is_open=False)]
    assert level_idle(shut, {"a": [PlanShard("x", 0.0)]}, stop_gap=0.1, budget=5) == ()


def test_a_larger_executor_may_hold_more_idle_shards() -> None:
    layout = fleet_with_loads(a=[0.0] * 20, b=[0.0] * 5)
    assert counts_after_levelling(
        Fleet((PlanExecutor("a", capacity=4.0), PlanExecutor("b", capacity=1.0)), layout.shards)
    ) == [20, 5]


# Statistics: `fleet_stats(loads, capacities)`, where a missing capacity is 1.


def test_figures_name_the_hottest_and_coldest_by_utilisation() -> None:
    figures = fleet_stats({"a": 6.0, "b": 3.0, "c": 1.0}, {"a": 4.0})
    assert (figures.hottest, figures.hottest_utilisation) == ("b", 3.0)
    assert (figures.coldest, figures.coldest_utilisation) == ("c", 1.0)
    assert figures.total == 10.0
    # The total load over the total capacity. The hottest is at 3, which is 1.8 times that.
    assert figures.mean == pytest.approx(10 / 6)
    assert figures.max_over_mean == pytest.approx(1.8)


def test_spread_is_standard_deviation_over_mean() -> None:
    assert fleet_stats({"a": 1.0, "b": 3.0}, {}).spread == pytest.approx(0.5)
    assert fleet_stats({"a": 2.0, "b": 2.0}, {}).spread == 0.0


def test_an_empty_fleet_has_empty_figures() -> None:
    figures = fleet_stats({}, {})
    assert (figures.hottest, figures.coldest, figures.total) == ("", "", 0.0)
    assert figures.max_over_mean == 1.0


# Bounds on the best possible balance. A dominant shard is so heavy that it gets an executor of its
# own. `max` is the hottest executor's utilisation, and `level` that of the executors without a
# dominant shard. `waterfill(loads, n)` is the bound for n executors of capacity 1.

ZERO_BOUND = ImbalanceBound(spread=0.0, max=0.0, level=0.0, dominant=())


def test_light_shards_can_be_balanced_exactly() -> None:
    bound = waterfill({"a": 1.0, "b": 2.0, "c": 3.0}, executors=2)
    assert (bound.spread, bound.max, bound.level, bound.dominant) == (0.0, 3.0, 3.0, ())


def test_several_dominant_shards_are_found() -> None:
    # 9 exceeds the mean 16/3. The remaining 7 give 3.5 each, which 4 exceeds too.
    bound = waterfill({"x": 4.0, "y": 9.0, "z": 2.0, "w": 1.0}, executors=3)
    assert [item.key for item in bound.dominant] == ["y", "x"]
    assert (bound.max, bound.level) == (9.0, 3.0)
    assert bound.spread == pytest.approx(fleet_stats({"y": 9, "x": 4, "r": 3}, {}).spread)


def test_fewer_shards_than_executors_leave_some_empty() -> None:
    bound = waterfill({"x": 1.0, "y": 1.0}, executors=4)
    assert (bound.max, bound.level) == (1.0, 0.0)
    assert [item.key for item in bound.dominant] == ["x", "y"]
    assert bound.spread == pytest.approx(1.0)


@pytest.mark.parametrize("load", [0.1, 1 / 3, 1e-300, 1e15])
def test_as_many_equal_shards_as_executors_are_not_dominant(load: float) -> None:
    loads = {f"s{at}": load for at in range(7)}
    assert waterfill(loads, executors=7).dominant == ()
    assert waterfill(loads, executors=7).max == pytest.approx(load)


@pytest.mark.parametrize("executors", [-1, 0])
def test_the_bound_is_zero_without_executors_or_without_shards(executors: int) -> None:
    assert waterfill({"x": 1.0}, executors) == ZERO_BOUND
    assert waterfill({}, executors=3) == ZERO_BOUND


def test_shards_without_load_have_a_zero_bound() -> None:
    assert waterfill({"x": 0.0}, executors=3) == ZERO_BOUND
    assert best_possible({"x": 0.0}, [1.0, 2.0]) == ZERO_BOUND


def test_four_times_the_capacity_divides_the_bound_by_four_and_keeps_its_spread() -> None:
    loads = {"x": 8.0, "y": 1.0, "z": 1.0}
    capacity_1, capacity_4 = best_possible(loads, [1.0] * 2), best_possible(loads, [4.0] * 2)
    assert capacity_4.spread == capacity_1.spread == pytest.approx(0.6)
    assert (capacity_4.max, capacity_4.level) == (2.0, 0.5)
    assert capacity_4.dominant == capacity_1.dominant


def test_under_mixed_capacities_a_heavy_shard_bounds_by_the_largest_executor() -> None:
    bound = best_possible({"x": 9.0, "y": 1.0, "z": 1.0}, [1.0, 3.0, 1.0])
    # x has a load of 9, and the largest capacity is 3.
    assert bound.max == 3.0
    assert bound.level == 1.0
    assert [item.key for item in bound.dominant] == ["x"]
    # Reached exactly: 9 on the large one, 1 on each small one.
    reached = fleet_stats({"p": 9, "q": 1, "r": 1}, {"p": 3})
    assert bound.spread == pytest.approx(reached.spread)


def test_under_mixed_capacities_light_shards_can_be_level() -> None:
    bound = best_possible({f"s{at}": 1.0 for at in range(8)}, [1.0, 3.0])
    assert (bound.spread, bound.max, bound.level, bound.dominant) == (0.0, 2.0, 2.0, ())


def test_under_mixed_capacities_a_single_shard_leaves_the_rest_empty() -> None:
    bound = best_possible({"x": 6.0}, [1.0, 3.0])
    assert (bound.max, bound.level) == (2.0, 0.0)
    assert [item.key for item in bound.dominant] == ["x"]


# The move budget is a token bucket. Its size follows from the number of shards in the namespace.
# By default, 1,000 shards allow 10 moves per 60 s, or one every 6 s.


def budget(ratio: float = 0.01, window_s: float = 60.0, **options: float) -> MoveBudget:
    return MoveBudget(ratio, window_s, now=0.0, **options)


@pytest.mark.parametrize(
    ("ratio", "shards", "moves"),
    [
        (0.01, 1000, 10),
        (0.01, 1001, 11),
        (0.07, 100, 7),
        (0.01, 10, 2),
        (0.01, 1, 2),
        (0.01, 0, 0),
        (0.0, 1000, 0),
        (1.0, 50, 50),
    ],
)
def test_the_allowance_is_the_ratio_rounded_up_and_at_least_two(
    ratio: float, shards: int, moves: int
) -> None:
    # The exception is a ratio of zero or an empty namespace, which allows no moves.
    assert budget(ratio).allowance(shards) == moves
    assert budget(ratio).available(shards, now=0.0) == moves


def test_the_budget_refills_evenly_over_the_window() -> None:
    move_budget = budget()
    assert move_budget.take(moves=10, shards=1000, now=0.0) == 10
    assert move_budget.available(shards=1000, now=5.9) == 0
    assert move_budget.available(shards=1000, now=6.0) == 1
    assert move_budget.available(shards=1000, now=30.0) == 5
    assert move_budget.available(shards=1000, now=60.0) == 10
    assert move_budget.available(shards=1000, now=6000.0) == 10


def test_take_is_limited_to_the_available_budget() -> None:
    move_budget = budget()
    assert move_budget.take(moves=25, shards=1000, now=0.0) == 10
    assert move_budget.take(moves=1, shards=1000, now=0.0) == 0
    assert move_budget.take(moves=-3, shards=1000, now=0.0) == 0


def test_unused_moves_can_be_refunded() -> None:
    move_budget = budget()
    move_budget.take(moves=10, shards=1000, now=0.0)
    move_budget.give_back(4)
    assert move_budget.available(shards=1000, now=0.0) == 4
    move_budget.give_back(100)
    assert move_budget.available(shards=1000, now=0.0) == 10


def test_a_budget_can_start_partly_spent() -> None:
    assert budget(spent=7.0).available(shards=1000, now=0.0) == 3


def test_a_backward_clock_refills_nothing() -> None:
    move_budget = budget()
    move_budget.take(moves=10, shards=1000, now=0.0)
    assert move_budget.available(shards=1000, now=-100.0) == 0
    assert move_budget.available(shards=1000, now=6.0) == 1


def test_any_number_of_passes_in_a_window_spends_at_most_two_allowances() -> None:
    move_budget = budget()
    # Four passes per second for 60 s spend the full bucket and one window's refill.
    total = sum(move_budget.take(moves=10, shards=1000, now=at / 4) for at in range(241))
    assert total == 20


def test_the_budget_does_not_become_negative_when_the_namespace_shrinks() -> None:
    move_budget = budget()
    move_budget.take(moves=10, shards=1000, now=0.0)
    assert move_budget.available(shards=100, now=0.0) == 0


def test_a_ramp_with_a_count_of_zero_is_full_only_after_its_at_least_shards_arrived() -> None:
    # `RampUse` tracks what each executor has received. `use` records one shard and its load.
    ramps = RampUse({"a": RampAllowance(count=0, at_least=1)})
    assert not ramps.is_full("a")
    ramps.use("a", 1.0)
    assert ramps.is_full("a")
