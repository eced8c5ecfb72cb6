"""The leader remembers which executors have passed the policy's `high_mark`, until `low_mark`.

e1 has 24 shards and e2 has none. Both have a capacity of 100, and the marks are 75 % and 50 %.
"""

from tests.core.balancing.decisions.quiet_fleets import (
    add_empty_executor,
    attention_by_hold,
    is_fleet_quiet,
    rule_against_moving,
    uniform_loads,
    world_with_one_executor,
)


def world_with_marks(loads, **policy):
    world = world_with_one_executor(loads, high_mark=0.75, low_mark=0.5, **policy)
    add_empty_executor(world)
    return world


def test_nothing_moves_below_the_high_mark_until_an_operator_asks():
    world = world_with_marks(uniform_loads(3.0)).run_for(seconds=200)
    assert world.shard_counts == {"e1": 24, "e2": 0}
    assert attention_by_hold(world) == {"below_high_mark": False}
    assert rule_against_moving(world, "0") == "below_high_mark"
    assert is_fleet_quiet(world)
    world.soft_state.balancer.request_rebalance(world.now)
    assert world.run_for(seconds=20).shard_counts == {"e1": 12, "e2": 12}


def test_shedding_continues_over_several_passes_and_then_needs_the_high_mark_again():
    loads = uniform_loads(4.0)
    world = world_with_marks(loads, max_in_flight=1, smoothing_horizon_s=10.0)
    assert not is_fleet_quiet(world)
    assert world.run_for(seconds=60).shard_counts == {"e1": 12, "e2": 12}
    # e1 rises to 72 %, and e2 becomes idle.
    loads.update(uniform_loads(0.0) | dict.fromkeys(world.keys_owned_by("e1"), 6.0))
    assert world.run_for(seconds=60).shard_counts == {"e1": 12, "e2": 12}
    loads.update(dict.fromkeys(world.keys_owned_by("e1"), 7.0))
    assert world.run_for(seconds=240).shard_counts == {"e1": 7, "e2": 17}


def test_a_new_leader_relieves_an_executor_above_the_high_mark():
    world = world_with_marks(uniform_loads(3.5))
    world.elect_leader()
    assert world.run_for(seconds=60).shard_counts == {"e1": 14, "e2": 10}


def test_a_sudden_overload_is_relieved_before_the_hourly_mean_shows_it():
    loads = uniform_loads(0.5)
    world = world_with_marks(loads).run_for(seconds=300)
    loads.update(uniform_loads(4.0))
    assert world.run_for(seconds=90).shard_counts == {"e1": 12, "e2": 12}


def test_a_fleet_without_load_is_not_balanced_by_count():
    assert world_with_marks(uniform_loads(0.0)).run_for(seconds=40).shard_counts["e2"] == 0
