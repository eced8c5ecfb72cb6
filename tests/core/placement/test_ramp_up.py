"""A new executor is filled gradually: by a quarter of its fair share per budget window of 5 s.

A *fair share* is the total load divided by the number of executors. Shards that have lost their
owner may exceed that ramp, once the other executors are full. The leader's `rollout.arrivals` has
an entry for each incarnation, which is None if it has no ramp-up.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit. `world_at_v1` is a
settled world whose executors run version v1, and whose shards have a load of 1. `shard_count_gap`
is how many more shards the fullest executor owns than the emptiest.
"""

import pytest

from coordinator.core.model.shard import Cause
from tests.core.controller.deploys import restart_gracefully, world_at_v1
from tests.core.controller_world import (
    LEASE_EXPIRY_S,
    NO_BALANCING,
    TICK_S,
    World,
    fast_balancing_policy,
)

pytestmark = pytest.mark.long


BUDGET_WINDOW_S = fast_balancing_policy().balancer.budget_window_s


def projected_load(world: World, name: str) -> float:
    """The executor's load, including incoming handoffs."""
    keys = {*world.namespace.owned(name), *world.namespace.incoming(name)}
    return sum(world.load_of(key) or 0.0 for key in keys)


def test_a_late_joiner_gains_a_quarter_of_its_share_per_window() -> None:
    world = world_at_v1(
        executors=3,
        shards=60,
        policy=fast_balancing_policy(move_budget_ratio=1.0, max_in_flight_per_executor=60),
    )
    world.add_executor("e4").version = "v1"
    fair_share, joined_at = 60 / 4, world.now
    while world.now - joined_at < 4 * BUDGET_WINDOW_S:
        world.tick()
        windows_begun = int((world.now - joined_at) // BUDGET_WINDOW_S) + 1
        assert projected_load(world, "e4") <= fair_share * min(1.0, windows_begun / 4)
    assert projected_load(world, "e4") >= 11  # about three quarters of its fair share
    world.run_for(seconds=60)
    assert world.shard_count_gap <= 1


def test_a_newcomer_gets_one_shard_per_window_even_if_that_exceeds_a_quarter_of_its_share() -> None:
    world = world_at_v1(executors=2, shards=6, policy=fast_balancing_policy(move_budget_ratio=1.0))
    world.add_executor("e3").version = "v1"
    world.run_for(BUDGET_WINDOW_S - TICK_S)
    assert world.shard_counts["e3"] == 1
    world.run_for(BUDGET_WINDOW_S)
    assert world.shard_counts["e3"] == 2


def test_idle_shards_ramp_up_too() -> None:
    policy = fast_balancing_policy(move_budget_ratio=1.0, max_in_flight_per_executor=60)
    world = World(executors=1, shards=60, policy=policy, load_of=lambda _key: 0.0)
    world.run_until_settled()
    world.run_for(seconds=30)
    world.add_executor("e2")
    for most in (8, 15, 23):  # quarters of its fair share of 30, rounded up
        world.run_for(BUDGET_WINDOW_S - TICK_S)
        assert most - 4 <= world.shard_counts["e2"] <= most
        world.tick()


def test_lost_shards_go_to_a_newcomer_once_the_others_are_full() -> None:
    world = world_at_v1(executors=4, shards=40, policy=NO_BALANCING)
    world.crash("e1")
    world.run_for(LEASE_EXPIRY_S - 3)  # until shortly before the failover
    world.add_executor("e5").version = "v1"
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=5)
    world.run_until_settled(within_s=2)
    # The others take up to 1.2 times their fair share of 10.
    assert world.shard_counts == {"e2": 12, "e3": 12, "e4": 12, "e5": 4}


def test_a_newcomer_gets_all_shards_if_no_other_executor_is_left() -> None:
    world = world_at_v1(executors=1, shards=12, policy=NO_BALANCING)
    world.crash("e1")
    world.run_for(LEASE_EXPIRY_S - 3)  # until shortly before the failover
    world.add_executor("e2")
    world.run_until_settled(within_s=10)
    assert world.shard_counts == {"e2": 12}


def test_newcomers_exceed_their_ramp_rather_than_overfill_the_other_executors() -> None:
    world = world_at_v1(executors=4, shards=60, policy=NO_BALANCING)
    world.crash("e2", "e3")
    world.run_for(LEASE_EXPIRY_S - 3)  # until shortly before the failover
    for number in range(5, 10):
        world.add_executor(f"e{number}").version = "v1"
    world.run_until(lambda w: len(w.namespace.executors) == 7, within_s=10)
    world.run_until_settled(within_s=5)
    counts = world.shard_counts
    # Seven executors share 60 shards. e1 and e4 are not newcomers, and their own 15 shards are
    # already more than 1.2 fair shares, so they get none of the lost ones.
    assert counts["e1"] == counts["e4"] == 15


def test_executors_that_get_a_lost_heavy_shard_get_no_light_ones_during_a_ramp_up() -> None:
    world = world_at_v1(
        executors=5, shards=30, policy=NO_BALANCING, heavy_loads={"0": 80.0, "5": 80.0}
    )
    # Both heavy shards are on the executor that is about to crash.
    assert (world.owners["0"], world.owners["5"]) == ("e1", "e1")
    world.add_executor("e6").version = "v1"
    world.run_for(seconds=1)
    before = world.shard_counts
    world.crash("e1")
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=20)
    world.run_until_settled(within_s=3)
    for new_owner in (world.owners["0"], world.owners["5"]):
        # The light shards are on other executors.
        assert world.shard_counts[new_owner] == before[new_owner] + 1


def test_a_new_leader_treats_empty_executors_as_newcomers() -> None:
    world = world_at_v1(executors=4, shards=40, policy=NO_BALANCING)
    world.add_executor("e5").version = "v1"
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_for(seconds=1)
    world.crash("e1")
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=20)
    world.run_until_settled(within_s=2)
    # The lease took just over two windows to expire, so e5 is in its third window. Each allows
    # a quarter of its fair share of 10.
    assert 0 < world.shard_counts["e5"] <= 0.25 * 3 * 10


def test_executors_present_at_the_first_placement_have_no_ramp() -> None:
    world = World(executors=2, shards=12, policy=NO_BALANCING)
    world.run_until_settled()
    arrivals = world.soft_state.rollout.arrivals
    assert set(arrivals.values()) == {None}
    world.crash("e1")
    world.run_for(seconds=20)
    # The record of a lost executor is dropped.
    assert list(world.soft_state.rollout.arrivals) == [("e2", "e2-1")]


def test_an_executor_that_gets_its_reserved_shards_back_has_no_ramp() -> None:
    world = world_at_v1(executors=3, shards=30)
    restart_gracefully(world, "e1", version="v1", back_within_s=20, down_s=2)
    world.run_until_settled(within_s=3)
    # Every shard is at its first owner, or was returned to it.
    assert {shard.cause for shard in world.namespace.shards.values()} == {
        Cause.PLACED,
        Cause.RESTART,
    }
    arrivals = world.soft_state.rollout.arrivals
    assert arrivals["e1", "e1-2"] is None
