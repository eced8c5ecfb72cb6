"""The balancer swaps two shards between executors where no single move helps.

A swap is two moves: the heavier shard goes to the colder executor, and the lighter one comes back.
`fleet_with_loads(a=[4, 3], b=[])` gives executor a the shards a0 and a1 with these loads, and b
none. `budget` is the most moves in a plan, and `per_executor` the most concurrent handoffs of one
executor. `plan.blocked` says why the hottest executor is not relieved.

`plan_tuning` plans one ordinary pass of the balancer, which evens out the executors' loads. An
executor may receive shards if it `is_open`, and give them up if it `is_source`. A shard with a
`hold` may not move, for example in the cooldown after its last move.
"""

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    MoveReason,
    Plan,
    ShardHold,
    StopReason,
)
from tests.core.planner.fleets import (
    fleet_with_loads,
    keys_sources_and_targets,
    plan_tuning,
)

NEEDS_A_SWAP = fleet_with_loads(a=[6, 5], b=[4, 3])
"""Moving either shard of a would only make b the hotter one."""


def test_heavy_shards_are_swapped_where_no_single_move_helps() -> None:
    plan = plan_tuning(NEEDS_A_SWAP)
    assert {move.reason for move in plan.moves} == {MoveReason.SWAP}
    outbound, inbound = plan.moves
    assert outbound.swap_with == inbound.key
    assert inbound.swap_with == outbound.key
    # Exchanging a difference of 2 takes 11 and 7 to 9 each.
    assert outbound.load - inbound.load == 2.0
    assert (outbound.source_after, outbound.target_after) == (9.0, 9.0)
    assert (inbound.source_before, inbound.source_after) == (7.0, 9.0)
    # The whole gain in balance is recorded on the first move.
    assert inbound.gain == 0.0
    assert plan.after.spread == 0.0


def test_a_swap_needs_two_moves_of_budget() -> None:
    plan = plan_tuning(NEEDS_A_SWAP, budget=1)
    assert plan.moves == ()
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_the_last_move_of_a_budget_goes_to_a_single_move_where_a_swap_would_be_better() -> None:
    fleet = fleet_with_loads(a=[6, 5, 0.2], b=[4, 3])
    assert plan_tuning(fleet, budget=2).moves[0].reason is MoveReason.SWAP
    plan = plan_tuning(fleet, budget=1)
    assert keys_sources_and_targets(plan) == [("a2", "a", "b")]
    assert plan.stop is StopReason.BUDGET


def test_there_is_no_swap_if_the_hotter_executor_may_not_receive_shards() -> None:
    assert plan_tuning(NEEDS_A_SWAP.with_executors_changed("a", is_open=False)).moves == ()


def test_there_is_no_swap_if_the_colder_executor_may_not_give_up_shards() -> None:
    assert plan_tuning(NEEDS_A_SWAP.with_executors_changed("b", is_source=False)).moves == ()


def test_a_swap_respects_bans_on_both_sides() -> None:
    heavy_ones_banned = NEEDS_A_SWAP.with_all_shards_changed(on="a", banned=frozenset({"b"}))
    light_ones_banned = NEEDS_A_SWAP.with_all_shards_changed(on="b", banned=frozenset({"a"}))
    assert plan_tuning(heavy_ones_banned).moves == ()
    assert plan_tuning(light_ones_banned).moves == ()
    assert plan_tuning(heavy_ones_banned).blocked == BlockedExecutor("a", BlockedReason.NO_TARGET)


def test_a_swap_partner_in_cooldown_blocks_the_swap() -> None:
    fleet = NEEDS_A_SWAP.with_all_shards_changed(on="b", hold=ShardHold.COOLDOWN)
    assert plan_tuning(fleet).blocked == BlockedExecutor("a", BlockedReason.COOLDOWN)


def test_a_swap_blocked_on_both_sides_reports_the_hold_of_the_hotter_executor() -> None:
    fleet = NEEDS_A_SWAP.with_all_shards_changed(on="a", hold=ShardHold.PINNED)
    fleet = fleet.with_all_shards_changed(on="b", hold=ShardHold.COOLDOWN)
    assert plan_tuning(fleet).blocked == BlockedExecutor("a", BlockedReason.PINNED)


def test_of_a_pin_and_a_cooldown_that_each_block_a_swap_the_temporary_one_is_reported() -> None:
    fleet = NEEDS_A_SWAP.with_shards_changed("a0", hold=ShardHold.PINNED)
    fleet = fleet.with_shards_changed("a1", hold=ShardHold.COOLDOWN)
    assert plan_tuning(fleet).blocked == BlockedExecutor("a", BlockedReason.COOLDOWN)


def test_a_swap_needs_room_for_two_handoffs() -> None:
    assert plan_tuning(NEEDS_A_SWAP, per_executor=1).moves == ()
    assert len(plan_tuning(NEEDS_A_SWAP, per_executor=2).moves) == 2


def test_each_swap_counts_as_two_handoffs_towards_the_limit() -> None:
    def handoffs_of_a(plan: Plan) -> int:
        return sum("a" in (move.source, move.target) for move in plan.moves)

    fleet = fleet_with_loads(a=[7, 7, 7], b=[5, 5, 5], c=[5, 5, 5])
    assert handoffs_of_a(plan_tuning(fleet)) == 4  # it swaps with both b and c
    assert handoffs_of_a(plan_tuning(fleet, per_executor=3)) == 2
