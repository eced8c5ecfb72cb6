"""Fine tuning, the planner's routine balancing, on small examples and on recorded loads.

`fleet_with_loads(a=[4, 3], b=[])` gives executor a the shards a0 and a1 with these loads. A step is
one move or a swap of two shards. Its gain is the decrease of the potential, a sum of squared
distances from the fair load, and its cost grows with the load moved. Tuning starts if a step closes
a gap of `start_gap` and continues down to `stop_gap`, both fractions of the mean load.

`plan.stop` says why the plan ends, and `plan.blocked` why the hottest executor is not relieved;
FLOOR means that its shards would overload any other executor. `plan.bound` is the best possible
balance, and `plan.held_back` lists moves deferred by a limit. A source is an executor that may give
up shards. One at or below the `quiet_mark` utilisation keeps them.

An open executor may receive shards; a closed one may not. A shard with a `hold` may not move, and
`banned` names executors that it may not move to. `per_executor` limits an executor's concurrent
handoffs, and a ramp limits what a newly joined one receives. A dominant shard is so heavy that it
needs an executor of its own.

`StopReason.LEVEL` means that the hottest and coldest executors are closer than the gap, and
`NOTHING_WORTH_IT` that they are not, but no allowed step is worth its cost. `budget` is the most
moves in a plan. `plan.before` and `plan.after` are the fleet's statistics without and with the
moves. `hashed(snapshot(file), n)` places a file's shards on n executors by the hash of their keys.
"""

from dataclasses import replace

import pytest

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    MoveReason,
    Plan,
    PlanExecutor,
    PlanShard,
    RampAllowance,
    ShardHold,
    StopReason,
    hash_place,
)
from tests.core.planner.fleets import (
    Fleet,
    Shards,
    apply_moves,
    fleet_with_loads,
    hashed,
    plan_fine_tuning,
    snapshot,
)


def plan_tuning(layout: Fleet, **options: object) -> Plan:
    """Plan with a tight gap and a large budget by default."""
    merged = {"start_gap": 0.1, "stop_gap": 0.1, "budget": 100, **options}
    return plan_fine_tuning(layout.executors, layout.shards, **merged)  # type: ignore[arg-type]


def moves_of(plan: Plan) -> list[tuple[str, str, str]]:
    """Each move as (shard key, source, target)."""
    return [(move.key, move.source, move.target) for move in plan.moves]


def with_changed_executor(layout: Fleet, executor: str, **changes: object) -> Fleet:
    executors = (replace(s, **changes) if s.name == executor else s for s in layout.executors)  # type: ignore[arg-type]
    return Fleet(tuple(executors), layout.shards)


def with_changed_shards(layout: Fleet, executor: str, **changes: object) -> Fleet:
    """Change all shards of one executor."""
    owned = [replace(shard, **changes) for shard in layout.shards[executor]]  # type: ignore[arg-type]
    return Fleet(layout.executors, {**layout.shards, executor: owned})


def test_the_shard_that_balances_two_executors_is_moved() -> None:
    plan = plan_tuning(fleet_with_loads(a=[4, 3, 2, 1], b=[4]))
    assert moves_of(plan) == [("a1", "a", "b")]
    assert plan.stop is StopReason.LEVEL
    (move,) = plan.moves
    assert move.reason is MoveReason.RELIEVE
    assert move.swap_with is None
    assert (move.source_before, move.source_after) == (10.0, 7.0)
    assert (move.target_before, move.target_after) == (4.0, 7.0)
    # The potential falls from 3^2 + 3^2 to 0. The unit is the squared mean load, 7^2.
    assert move.gain == pytest.approx(18.0 / 49.0)
    assert plan.moved_load == 3.0
    assert plan.after.spread == 0.0
    assert plan.after.max_over_mean == 1.0


def test_a_balanced_fleet_is_left_alone() -> None:
    plan = plan_tuning(fleet_with_loads(a=[2, 1], b=[3], c=[1, 1, 1]))
    assert plan.moves == ()
    assert plan.stop is StopReason.LEVEL
    assert plan.blocked is None


def test_a_load_of_51_against_49_is_not_worth_a_move() -> None:
    assert plan_tuning(fleet_with_loads(a=[1] * 51, b=[1] * 49)).moves == ()


def test_a_gap_just_wider_than_the_stop_gap_is_closed_by_the_ideal_shard() -> None:
    # The moved load adds to the cost, so a gap of 10 % is not quite enough, but one of 13 % is.
    assert plan_tuning(fleet_with_loads(a=[0.952, 0.048], b=[0.904])).moves == ()
    assert moves_of(plan_tuning(fleet_with_loads(a=[0.94, 0.06], b=[0.88]))) == [("a1", "a", "b")]


def test_tuning_begins_above_the_start_gap_and_ends_at_the_stop_gap() -> None:
    mild = fleet_with_loads(a=[1.0, 0.075], b=[0.925])
    # A gap of 15 % starts nothing.
    plan = plan_tuning(mild, start_gap=0.2, stop_gap=0.05)
    assert plan.moves == ()
    assert plan.stop is StopReason.BELOW_START_GAP
    assert plan.blocked is None
    # The gap of 60 % between a and b starts tuning, which then also closes that of c and d.
    steep = fleet_with_loads(a=[1.0, 0.3], b=[0.7], c=[1.0, 0.075], d=[0.925])
    both = plan_tuning(steep, start_gap=0.2, stop_gap=0.05)
    assert moves_of(both) == [("a1", "a", "b"), ("c1", "c", "d")]
    assert plan_tuning(steep, start_gap=0.2, stop_gap=0.2).stop is not StopReason.BELOW_START_GAP


def test_a_start_gap_below_the_stop_gap_counts_as_the_stop_gap() -> None:
    mild = fleet_with_loads(a=[1.0, 0.075], b=[0.925])
    assert plan_tuning(mild, start_gap=0.0, stop_gap=0.2).stop is StopReason.LEVEL


def test_a_newly_joined_empty_executor_is_filled_to_the_level() -> None:
    names = "abcdefghijk"
    full = fleet_with_loads(**{name: [1.0] * 12 for name in names}, z=[])
    plan = plan_tuning(full, start_gap=0.2, stop_gap=0.1)
    assert {move.target for move in plan.moves} == {"z"}
    assert len(plan.moves) == 11  # 132 shards on 12 executors
    assert plan.after.spread == 0.0


@pytest.mark.parametrize("shards", [12, 100, 1000])
def test_an_empty_executor_is_filled_however_light_the_shards_are(shards: int) -> None:
    full = fleet_with_loads(**{name: [1.0] * shards for name in "abcdefghijk"}, z=[])
    plan = plan_tuning(full, start_gap=0.2, stop_gap=0.1, budget=12 * shards)
    assert {move.target for move in plan.moves} == {"z"}
    assert plan.after.spread < 0.03
    assert plan.after.max_over_mean < 1.02


def test_light_shards_still_move_in_a_fleet_with_a_few_heavy_and_many_idle_ones() -> None:
    rest = {name: [9.0, *[0.01] * 1000, *[0.0] * 2000] for name in "abc"}
    plan = plan_tuning(
        fleet_with_loads(**rest, d=[40.0], z=[]), start_gap=0.2, stop_gap=0.1, budget=3000
    )
    # Over 100 of the shards of 0.01 move, while neither the idle ones nor that of 40 do.
    light = [move for move in plan.moves if move.load == 0.01]
    assert len(light) > 100
    assert {move.load for move in plan.moves} <= {0.01, 9.0}


def test_a_small_gap_is_not_closed_with_many_very_light_shards() -> None:
    layout = fleet_with_loads(a=[3, 2, *[0.001] * 400], b=[4, 1])
    assert plan_tuning(layout).moves == ()
    assert plan_tuning(layout).stop is StopReason.LEVEL


def test_big_shards_are_swapped_where_no_single_move_helps() -> None:
    big = fleet_with_loads(a=[6, 5], b=[4, 3])
    plan = plan_tuning(big)
    assert {move.reason for move in plan.moves} == {MoveReason.SWAP}
    outbound, inbound = plan.moves
    assert outbound.swap_with == inbound.key
    assert inbound.swap_with == outbound.key
    # Exchanging a difference of 2 takes 11 and 7 to 9 each.
    assert outbound.load - inbound.load == 2.0
    assert (outbound.source_after, outbound.target_after) == (9.0, 9.0)
    assert (inbound.source_before, inbound.source_after) == (7.0, 9.0)
    # The whole gain of a swap is recorded on its first move.
    assert inbound.gain == 0.0
    assert plan.after.spread == 0.0


def test_a_swap_needs_two_moves_of_budget() -> None:
    plan = plan_tuning(fleet_with_loads(a=[6, 5], b=[4, 3]), budget=1)
    assert plan.moves == ()
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_the_last_move_of_a_budget_goes_to_a_single_move_where_a_swap_would_be_better() -> None:
    layout = fleet_with_loads(a=[6, 5, 0.2], b=[4, 3])
    assert plan_tuning(layout, budget=2).moves[0].reason is MoveReason.SWAP
    plan = plan_tuning(layout, budget=1)
    assert moves_of(plan) == [("a2", "a", "b")]
    assert plan.stop is StopReason.BUDGET


@pytest.mark.parametrize(
    ("changes", "executor"),
    [
        ({"is_open": False}, "a"),  # a may not receive the lighter shard
        ({"is_source": False}, "b"),  # b may not give up the lighter shard
    ],
)
def test_a_swap_needs_both_executors_open_and_sources(
    changes: dict[str, bool], executor: str
) -> None:
    assert (
        plan_tuning(
            with_changed_executor(fleet_with_loads(a=[6, 5], b=[4, 3]), executor, **changes)
        ).moves
        == ()
    )


def test_a_swap_respects_bans_on_both_sides() -> None:
    big = fleet_with_loads(a=[6, 5], b=[4, 3])
    heavy_stays = with_changed_shards(big, "a", banned=frozenset("b"))
    light_stays = with_changed_shards(big, "b", banned=frozenset("a"))
    assert plan_tuning(heavy_stays).moves == ()
    assert plan_tuning(light_stays).moves == ()
    assert plan_tuning(heavy_stays).blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)


def test_the_budget_ends_a_plan_after_exactly_that_many_moves() -> None:
    wide = fleet_with_loads(a=[1.0] * 40, b=[], c=[])
    plan = plan_tuning(wide, budget=3)
    assert len(plan.moves) == 3
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked is None
    assert plan.moves == plan_tuning(wide, budget=100).moves[:3]


@pytest.mark.parametrize("budget", [0, -1])
def test_a_plan_reports_an_exhausted_budget(budget: int) -> None:
    plan = plan_tuning(fleet_with_loads(a=[1.0] * 40, b=[]), budget=budget)
    assert plan.moves == ()
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_a_balanced_fleet_is_reported_level_even_without_budget() -> None:
    assert plan_tuning(fleet_with_loads(a=[1.0], b=[1.0]), budget=0).stop is StopReason.LEVEL


def test_executors_at_or_under_the_quiet_mark_are_left_alone() -> None:
    uneven = fleet_with_loads(a=[0.3, 0.2], b=[0.1])
    assert plan_tuning(uneven, quiet_mark=0.5).stop is StopReason.QUIET
    assert plan_tuning(uneven, quiet_mark=0.5).blocked is None
    assert moves_of(plan_tuning(uneven, quiet_mark=0.4999)) == [("a1", "a", "b")]


def test_a_plan_ends_at_the_quiet_mark() -> None:
    plan = plan_tuning(fleet_with_loads(a=[0.4, 0.3, 0.2], b=[0.1]), quiet_mark=0.65)
    assert moves_of(plan) == [("a1", "a", "b")]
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
        (ShardHold.IN_FLIGHT, BlockedReason.BUDGET),
    ],
)
def test_held_shards_count_as_load_and_are_reported_as_the_blocker(
    hold: ShardHold, reason: BlockedReason
) -> None:
    plan = plan_tuning(with_changed_shards(fleet_with_loads(a=[3, 2, 1], b=[1]), "a", hold=hold))
    assert plan.moves == ()
    assert plan.stop is StopReason.NOTHING_WORTH_IT
    assert plan.before.hottest == "a"
    assert plan.blocked == BlockedExecutor("a", reason)


def test_an_executor_with_one_hot_shard_is_blocked_by_its_size_and_not_by_its_cooldown() -> None:
    layout = Fleet(
        fleet_with_loads(a=[], b=[]).executors,
        {"a": [PlanShard("x", 1.0, ShardHold.COOLDOWN)], "b": []},
    )
    assert plan_tuning(layout).blocked == BlockedExecutor("a", BlockedReason.FLOOR)


def test_of_two_blocking_rules_the_temporary_one_is_reported() -> None:
    # Either shard of a could be swapped. A cooldown ends by itself, unlike a pin.
    owned = [PlanShard("a0", 6.0, ShardHold.PINNED), PlanShard("a1", 5.0, ShardHold.COOLDOWN)]
    layout = Fleet(
        fleet_with_loads(a=[], b=[]).executors,
        {"a": owned, "b": [PlanShard("b0", 4.0), PlanShard("b1", 3.0)]},
    )
    assert plan_tuning(layout).blocked == BlockedExecutor("a", BlockedReason.COOLDOWN)


def test_a_swap_partner_in_cooldown_blocks_the_swap() -> None:
    big = with_changed_shards(fleet_with_loads(a=[6, 5], b=[4, 3]), "b", hold=ShardHold.COOLDOWN)
    assert plan_tuning(big).blocked == BlockedExecutor("a", BlockedReason.COOLDOWN)


def test_a_swap_blocked_on_both_sides_reports_the_hold_of_the_hotter_executor() -> None:
    big = with_changed_shards(fleet_with_loads(a=[6, 5], b=[4, 3]), "b", hold=ShardHold.COOLDOWN)
    both = with_changed_shards(big, "a", hold=ShardHold.PINNED)
    assert plan_tuning(both).blocked == BlockedExecutor("a", BlockedReason.PINNED)


def test_a_held_shard_that_would_help_is_reported() -> None:
    # Only moving "fit" would be worthwhile, so its pin is reported and not the cooldown.
    owned = [
        PlanShard("big", 9.0),
        PlanShard("fit", 3.0, ShardHold.PINNED),
        PlanShard("small", 0.01, ShardHold.COOLDOWN),
    ]
    plan = plan_tuning(
        Fleet(
            fleet_with_loads(a=[], b=[]).executors,
            {"a": owned, "b": [PlanShard("x", 4.0, ShardHold.PINNED)]},
        )
    )
    assert plan.blocked == BlockedExecutor("a", BlockedReason.PINNED)


def test_banned_executors_are_never_targets() -> None:
    banned = with_changed_shards(
        fleet_with_loads(a=[3, 2, 1], b=[1], c=[4]), "a", banned=frozenset("b")
    )
    plan = plan_tuning(banned)
    assert {move.target for move in plan.moves if move.source == "a"} == {"c"}
    everywhere = with_changed_shards(banned, "a", banned=frozenset("bc"))
    assert plan_tuning(everywhere).blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)


def test_the_search_skips_a_banned_candidate() -> None:
    # The shard of 4 is as good a fit as that of 3, but is banned from b.
    layout = fleet_with_loads(a=[5, 4, 3, 2, 1], b=[8])
    owned = [replace(p, banned=frozenset("b")) if p.load == 4 else p for p in layout.shards["a"]]
    assert moves_of(plan_tuning(Fleet(layout.executors, {**layout.shards, "a": owned}))) == [
        ("a2", "a", "b")
    ]


def test_the_search_skips_a_bounded_number_of_banned_candidates() -> None:
    free, layout = PlanShard("free", 1.0), fleet_with_loads(a=[], b=[])
    banned = [PlanShard(f"a{at:02d}", 2.0 + at, banned=frozenset("b")) for at in range(40)]
    small = Fleet(layout.executors, {"a": [free, *banned[:12]], "b": []})
    # The search looks at 16 shards on each side of the ideal load: past 12 bans, but not past 40.
    assert moves_of(plan_tuning(small)) == [("free", "a", "b")]
    assert plan_tuning(Fleet(layout.executors, {"a": [free, *banned], "b": []})).moves == ()


def test_a_closed_executor_is_relieved_and_receives_nothing() -> None:
    cordoned = with_changed_executor(
        fleet_with_loads(a=[3, 2, 2, 1], b=[1], c=[]), "a", is_open=False
    )
    assert all(move.source == "a" for move in plan_tuning(cordoned).moves)
    assert plan_tuning(cordoned).moves
    empty = with_changed_executor(fleet_with_loads(a=[3, 2, 2, 1], b=[1], c=[]), "c", is_open=False)
    assert {move.target for move in plan_tuning(empty).moves} == {"b"}


def test_an_executor_that_is_no_source_keeps_its_shards() -> None:
    suspect = with_changed_executor(
        fleet_with_loads(a=[3, 2, 2, 1], b=[1], c=[4, 1, 1]), "a", is_source=False
    )
    plan = plan_tuning(suspect)
    assert {move.source for move in plan.moves} == {"c"}


def test_a_closed_executor_that_is_no_source_takes_no_part() -> None:
    suspect = with_changed_executor(
        fleet_with_loads(a=[90], b=[1, 1], c=[1, 1]), "a", is_source=False, is_open=False
    )
    plan = plan_tuning(suspect)
    assert plan.stop is StopReason.LEVEL
    # The load of 90 on a is left out of the statistics.
    assert plan.before.hottest_utilisation == 2.0


def test_shards_of_an_executor_outside_the_fleet_are_left_out() -> None:
    layout = fleet_with_loads(a=[2, 2], b=[2, 2])
    plan = plan_tuning(
        Fleet(layout.executors, {**layout.shards, "unknown": [PlanShard("x", 50.0)]})
    )
    assert plan.stop is StopReason.LEVEL
    assert plan.before.total == 8.0


def test_a_plan_reports_that_no_executor_is_open() -> None:
    shut = with_changed_executor(fleet_with_loads(a=[3, 2]), "a", is_open=False)
    plan = plan_tuning(shut)
    assert plan.stop is StopReason.NO_EXECUTORS
    assert plan.blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)
    result = plan_tuning(Fleet((), {}))
    assert result.stop is StopReason.NO_EXECUTORS
    assert result.blocked is None


def test_nothing_is_blocked_without_a_source() -> None:
    fixed = with_changed_executor(
        with_changed_executor(fleet_with_loads(a=[9], b=[1]), "a", is_source=False),
        "b",
        is_source=False,
    )
    plan = plan_tuning(fixed)
    assert plan.stop is StopReason.LEVEL
    assert plan.blocked is None


def test_a_single_executor_is_level() -> None:
    plan = plan_tuning(fleet_with_loads(a=[5, 5, 5]))
    assert plan.stop is StopReason.LEVEL
    assert plan.after.max_over_mean == 1.0


def test_a_fleet_without_load_is_level() -> None:
    plan = plan_tuning(fleet_with_loads(a=[0, 0, 0], b=[]))
    assert plan.stop is StopReason.LEVEL
    assert plan.before.max_over_mean == 1.0
    assert plan.before.spread == 0.0


def test_a_dominant_shard_stays_and_is_named_and_the_rest_is_levelled_without_it() -> None:
    plan = plan_tuning(fleet_with_loads(a=[20, 2], b=[3], c=[1]))
    assert moves_of(plan) == [("a1", "a", "c")]
    assert [(item.key, item.load) for item in plan.bound.dominant] == [("a0", 20.0)]
    assert plan.bound.level == 3.0
    assert plan.bound.max == 20.0
    assert plan.after.spread == pytest.approx(plan.bound.spread)
    assert plan.blocked is None
    # After that move, a has only the dominant shard, which fits nowhere else.
    after = Fleet(
        fleet_with_loads(a=[], b=[], c=[]).executors,
        apply_moves(fleet_with_loads(a=[20, 2], b=[3], c=[1]).shards, plan.moves),
    )
    assert plan_tuning(after).blocked == BlockedExecutor("a", BlockedReason.FLOOR)


def test_a_dominant_shard_is_moved_away_from_many_where_that_takes_fewer_moves() -> None:
    # A dominant shard needs an executor of its own. Moving 3.4 has the best gain for its cost,
    # but then all the other light shards would have to follow it.
    many = fleet_with_loads(a=[18.0, 3.4, 1.5, *[0.5] * 10], b=[8.0], c=[8.0], d=[1.0], e=[8.0])
    plan = plan_tuning(many)
    assert moves_of(plan)[0] == ("a0", "a", "d")
    assert len(plan.moves) <= 4
    # With only two light shards, those move instead.
    small = fleet_with_loads(a=[18.0, 3.4, 1.5], b=[8.0], c=[8.0], d=[1.0], e=[8.0])
    assert moves_of(plan_tuning(small)) == [("a1", "a", "d"), ("a2", "a", "d")]


def test_a_heavy_shard_is_moved_if_all_the_lighter_ones_together_gain_less() -> None:
    plan = plan_tuning(fleet_with_loads(a=[18.0, *[0.1] * 30], b=[1.0], c=[6.0], d=[6.0]))
    assert moves_of(plan)[0] == ("a0", "a", "b")


def test_load_follows_capacity() -> None:
    uneven = Fleet(
        (PlanExecutor("small", 1.0), PlanExecutor("large", 4.0)),
        {"small": [PlanShard(f"s{at}", 1.0) for at in range(10)], "large": []},
    )
    plan = plan_tuning(uneven, stop_gap=0.01, start_gap=0.01)
    assert len(plan.moves) == 8  # four fifths of the ten shards
    assert plan.after.spread == pytest.approx(0.0)
    assert plan.after.hottest_utilisation == 2.0


def test_a_shard_too_big_for_a_small_executor_stays_even_if_the_potential_would_fall() -> None:
    layout = Fleet(
        (PlanExecutor("large", 10.0), PlanExecutor("small", 1.0)),
        {"large": [PlanShard(f"s{at}", 2.5) for at in range(8)], "small": []},
    )
    # One shard would put `small` at a utilisation of 2.5, above the 2.0 of `large`.
    assert plan_tuning(layout).moves == ()
    assert plan_tuning(layout).blocked == BlockedExecutor("large", BlockedReason.FLOOR)


def test_a_plan_for_equal_loads_does_not_depend_on_the_order_of_the_input() -> None:
    layout = fleet_with_loads(a=[1] * 9, b=[])
    # The same fleet, with executors and shards listed in reverse.
    reversed_layout = Fleet(
        layout.executors[::-1], {name: owned[::-1] for name, owned in layout.shards.items()}
    )
    assert plan_tuning(reversed_layout) == plan_tuning(layout)
    # The compared plans are not empty: four of the nine shards move.
    assert len(plan_tuning(layout).moves) == 4


def test_a_light_shard_is_preferred_to_a_heavy_one_for_the_same_gain() -> None:
    # Between 10 and 4, moving 2 gains exactly as much as moving 4.
    pair = fleet_with_loads(a=[2, 4, 4], b=[4])
    pinned = with_changed_shards(pair, "b", hold=ShardHold.PINNED)
    assert plan_tuning(pinned).moves[0].load == 2.0


def test_without_a_load_cost_the_larger_gain_wins() -> None:
    # Moving 0.9 gains a little more than moving 0.59, but moves half as much load again.
    layout = fleet_with_loads(a=[0.9, 0.59, 0.51], b=[0.4])
    # `load_cost` sets how much a shard's load adds to the cost of moving it.
    assert plan_tuning(layout, load_cost=0.0).moves[0].load == 0.9
    assert plan_tuning(layout, load_cost=5.0).moves[0].load == 0.59


def test_the_handoff_limit_defers_a_move_without_changing_the_plan() -> None:
    wide = fleet_with_loads(a=[1.0] * 8, b=[1.0] * 8, c=[], d=[1.0, 1.0, 1.0, 1.0])
    free = plan_tuning(wide)
    limited = plan_tuning(wide, per_executor=1)
    # The limited plan's moves and deferred moves together are those of the unlimited plan.
    everything = sorted((move.key, move.target) for move in (*limited.moves, *limited.held_back))
    assert everything == sorted((move.key, move.target) for move in free.moves)
    assert limited.held_back
    participants = [name for move in limited.moves for name in (move.source, move.target)]
    # No executor takes part in more than one move.
    assert len(participants) == len(set(participants))


def test_handoffs_in_flight_count_towards_the_limit() -> None:
    busy = with_changed_executor(fleet_with_loads(a=[1.0] * 8, b=[]), "b", in_flight=3)
    assert len(plan_tuning(busy, per_executor=4).moves) == 1
    full = plan_tuning(busy, per_executor=3)
    assert full.moves == ()
    assert full.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_a_swap_needs_two_free_handoff_slots_on_both_sides() -> None:
    big = fleet_with_loads(a=[6, 5], b=[4, 3])
    assert plan_tuning(big, per_executor=1).moves == ()
    assert len(plan_tuning(big, per_executor=2).moves) == 2


def test_a_swap_takes_two_handoff_slots_of_both_sides() -> None:
    big = fleet_with_loads(a=[7, 7, 7], b=[5, 5, 5], c=[5, 5, 5])
    free = plan_tuning(big)
    participants = [name for move in free.moves for name in (move.source, move.target)]
    # Without a limit, a swaps with both b and c, which takes four handoffs.
    assert participants.count("a") == 4
    # Three slots are enough for only one swap.
    limited = plan_tuning(big, per_executor=3)
    participants = [name for move in limited.moves for name in (move.source, move.target)]
    assert participants.count("a") == 2


def test_a_step_that_depends_on_a_deferred_one_is_deferred_too() -> None:
    # `c` exceeds its share only in the plan: the shard that it would pass on has not arrived.
    layout = fleet_with_loads(a=[4, 4, 4, 4, 4], b=[], c=[1, 1, 1])
    limited = plan_tuning(
        with_changed_executor(layout, "b", in_flight=1), per_executor=1, stop_gap=0.01
    )
    shards: Shards = apply_moves(layout.shards, limited.moves)
    assert sum(shard.load for shard in shards["c"]) <= 20.0


def test_a_twelfth_executor_is_filled_no_faster_than_its_ramp() -> None:
    joined = fleet_with_loads(**{name: [1.0] * 12 for name in "abcdefghijk"}, z=[])
    by_count = plan_tuning(joined, ramps={"z": RampAllowance(count=3)})
    assert len(by_count.moves) == 3
    # Without the ramp, z would get 11 shards.
    assert len(by_count.held_back) == 8
    by_load = plan_tuning(joined, ramps={"z": RampAllowance(load=11.0 * 0.25)})
    # Two whole shards fit in the allowed load of 2.75.
    assert sum(move.load for move in by_load.moves) == 2.0
    assert by_load.moves == by_count.moves[:2]
    # A ramp on a source, or a ramp without limits, restricts nothing.
    assert (
        len(plan_tuning(joined, ramps={"a": RampAllowance(count=0), "z": RampAllowance()}).moves)
        == 11
    )


def test_planning_ends_when_all_steps_are_deferred() -> None:
    wide = with_changed_executor(fleet_with_loads(a=[1.0] * 400, b=[]), "b", in_flight=1)
    plan = plan_tuning(wide, per_executor=1, budget=5)
    assert plan.moves == ()
    # The search gives up at four times the budget.
    assert len(plan.held_back) == 20
    assert plan.stop is StopReason.BUDGET


def test_a_stuck_executor_is_retried_after_the_cold_ones_change() -> None:
    # With `cold=1` only the coldest executor is tried as a target. That is c, from which a's
    # shards are banned. Once b has moved load to c, d is the coldest.
    layout = fleet_with_loads(a=[5, 2, 2, 2], b=[4, 2, 2, 2], c=[1], d=[2])
    owned = [replace(shard, banned=frozenset("c")) for shard in layout.shards["a"]]
    plan = plan_tuning(Fleet(layout.executors, {**layout.shards, "a": owned}), cold=1)
    assert plan.moves[0].source == "b"
    assert "a" in {move.source for move in plan.moves}


@pytest.mark.parametrize("gap", [1e-9, 0.1])
@pytest.mark.parametrize("load", [1e-300, 5e-324, 1e15])
def test_extreme_loads_move_at_most_half_of_the_shards(load: float, gap: float) -> None:
    plan = plan_tuning(
        fleet_with_loads(a=[load, load, load, load], b=[]), start_gap=gap, stop_gap=gap
    )
    assert len(plan.moves) <= 2


# Shard loads in bench/data, whose README describes them. The third file is synthetic: tenants with
# loads in percent of a core, modelled on figures that Mergify published.
FLIGHTS, NPM, MERGIFY = "flights_routes_week.csv.gz", "npm_packages_2000.csv.gz", "mergify_like.csv"


def run_passes(
    layout: Fleet, start_gap: float, stop_gap: float, **options: object
) -> tuple[Plan, int]:
    """Run passes that each move at most 1 % of the shards, until one makes no move.

    Returns that last plan, whose `before` is thus the final balance, and the total number of moves.
    """
    count = sum(map(len, layout.shards.values()))
    shards, total = layout.shards, 0
    for _ in range(200):
        plan = plan_tuning(
            Fleet(layout.executors, shards),
            start_gap=start_gap,
            stop_gap=stop_gap,
            budget=max(2, -(-count // 100)),  # 1 %, rounded up
            **options,
        )
        if not plan.moves:
            return plan, total
        total += len(plan.moves)
        shards = apply_moves(shards, plan.moves)
    raise AssertionError("never came to rest")


@pytest.mark.parametrize(
    ("name", "executors"), [(FLIGHTS, 10), (FLIGHTS, 20), (NPM, 30), (MERGIFY, 8), (MERGIFY, 16)]
)
def test_tight_gaps_bring_a_hashed_placement_close_to_the_best_possible_spread(
    name: str, executors: int
) -> None:
    gap = (2 * 2e-5) ** 0.5  # 0.6 %, far tighter than the default
    plan, _ = run_passes(hashed(snapshot(name), executors), gap, gap)
    assert plan.before.spread <= plan.bound.spread * 1.01 + 0.005


@pytest.mark.parametrize(
    ("name", "executors", "excess_spread_max", "moves_max"),
    [(FLIGHTS, 10, 0.05, 8), (NPM, 30, 0.01, 20), (MERGIFY, 10, 0.06, 14)],
)
def test_the_default_gaps_come_close_to_the_best_possible_spread_in_few_moves(
    name: str, executors: int, excess_spread_max: float, moves_max: int
) -> None:
    plan, moves = run_passes(hashed(snapshot(name), executors), start_gap=0.2, stop_gap=0.1)
    assert plan.before.spread <= plan.bound.spread + excess_spread_max
    assert moves <= moves_max


# By number of executors, the hottest one's load in percent of a core: (hashed, best possible).
MERGIFY_BY_PROCESSES = {8: (185, 71), 9: (124, 63), 10: (109, 57), 12: (111, 49), 16: (139, 49)}


@pytest.mark.parametrize("processes", MERGIFY_BY_PROCESSES)
def test_the_synthetic_tenants_are_balanced_to_the_quiet_mark_or_the_bound(processes: int) -> None:
    layout = hashed(snapshot(MERGIFY), processes)
    hashed_worst, best = MERGIFY_BY_PROCESSES[processes]
    gap = (2 * 1e-3) ** 0.5  # 4.5 %
    plan, _ = run_passes(layout, gap, gap)
    quiet, moves = run_passes(layout, gap, gap, quiet_mark=65.0)
    # Without a quiet mark, the hottest executor ends within 3 % of the best possible.
    assert round(plan.bound.max) == best
    assert plan.before.hottest_utilisation <= plan.bound.max * 1.03
    # With one, balancing may stop at the mark, and takes few moves.
    assert quiet.before.hottest_utilisation <= max(65.0, plan.bound.max * 1.03)
    assert moves <= 15
    # A plan without a budget shows the load of the hashed placement.
    start = plan_tuning(layout, budget=0)
    assert round(start.before.hottest_utilisation) == hashed_worst


def test_a_tighter_budget_reaches_the_same_balance() -> None:
    layout = hashed(snapshot(FLIGHTS), executors=10)
    slow, _ = run_passes(layout, start_gap=0.05, stop_gap=0.05)
    fast = plan_tuning(layout, start_gap=0.05, stop_gap=0.05, budget=1000)
    assert abs(slow.before.spread - fast.after.spread) < 0.01


def test_static_hashing_ignores_input_order_and_reproduces_the_documented_loads() -> None:
    assert hash_place(["orders", "mail"], ["b", "a", "c"]) == hash_place(
        ["mail", "orders"], ["c", "b", "a"]
    )
    loads = snapshot(MERGIFY)
    worst = [
        plan_tuning(hashed(loads, n), budget=0).before.hottest_utilisation for n in range(8, 17)
    ]
    # The hottest executor's load for 8 to 16 executors, as given in bench/data/README.md.
    assert [round(value) for value in worst] == [185, 124, 109, 129, 111, 84, 83, 100, 139]
