"""The balancer finishes work that was interrupted, and makes no moves beyond it."""

import pytest

from coordinator.core.model.policy import BalancerMode, Policy
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def world_at_rest(**options):
    """Its executors joined so long ago that the fleet no longer counts as changed."""
    return World(**options).run_until_settled().run_for(seconds=110)


def hold_for_two_minutes(world):
    world.apply_command(cmd.set_policy(balancer_policy(mode=BalancerMode.OFF)))
    world.elect_leader()
    world.run_for(seconds=120)
    world.apply_command(cmd.set_policy(balancer_policy()))


@pytest.mark.parametrize("interrupt", [World.elect_leader, hold_for_two_minutes])
def test_a_fill_that_is_interrupted_halfway_is_completed(interrupt):
    world = world_at_rest(executors=1, shards=60)
    world.add_executor("new")
    world.run_until(lambda _: world.shard_counts.get("new", 0) >= 16, within_s=20)
    interrupt(world)
    assert world.run_for(seconds=30).shard_count_gap <= 2


def test_an_empty_executor_is_filled_once_shards_can_move():
    world = world_at_rest(executors=1, shards=24)
    world.executors["e1"].working = set(world.namespace.shards)
    world.run_for(seconds=3).add_executor("new")
    assert world.run_for(seconds=120).shard_counts["new"] == 0
    world.executors["e1"].working = set()
    assert world.run_for(seconds=20).shard_counts["new"] == 12


def test_an_executor_whose_starts_hang_does_not_keep_another_one_empty():
    world = World(executors=2, shards=80).run_until_settled().run_for(seconds=30)
    world.add_executor("hung").starts_slowly = set(world.namespace.shards)
    world.add_executor("new")
    assert world.run_for(seconds=20).shard_counts["new"] >= 19


def test_fine_tuning_that_the_budget_interrupts_continues_down_to_the_stop_gap():
    world = world_at_rest(executors=2, shards=100, policy=balancer_policy(smoothing_horizon_s=20))
    heavy = set(world.keys_owned_by("e1"))
    world.load_of = lambda key: 1.3 if key in heavy else 1.0
    loads = world.run_for(seconds=120).fleet_totals().loads
    assert loads["e1"] - loads["e2"] <= 0.1 * sum(loads.values()) / 2


def test_balance_now_does_not_move_idle_shards_for_a_small_difference_in_counts():
    world = world_at_rest(executors=2, shards=42, load_of=lambda key: float(int(key) < 2))
    idle = [key for key in world.keys_owned_by("e1") if int(key) >= 2]
    for key in idle[:3]:
        world.apply_command(cmd.move_shard(key, "e2"))
    requested_at = world.run_for(seconds=5).now
    world.soft_state.balancer.request_rebalance(requested_at)
    assert world.run_for(seconds=10).shard_count_gap == 6
    assert world.shards_moved_since(requested_at) == []


@pytest.mark.parametrize(
    ("load", "capacity", "waits"), [(None, 1.0, False), (1.0, 1.0, True), (None, 8.0, True)]
)
def test_the_second_executor_of_a_new_namespace_waits_only_for_expected_loads(
    load, capacity, waits
):
    world = World(executors=1, shards=8, policy=Policy(initial_hold_s=0), load_of=lambda _: load)
    world.executors["e1"].capacity = capacity
    world.run_for(seconds=3).add_executor("e2").capacity = capacity
    assert world.run_for(seconds=1).shard_counts["e2"] == (0 if waits else 4)
    assert (world.run_for(seconds=15).shard_counts["e2"] < 4) == waits
