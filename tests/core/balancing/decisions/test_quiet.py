"""The balancer makes only moves that are worth their cost.

It takes no load off a *quiet* executor: one at or below the policy's `quiet_mark`, by default 25 %
of its declared capacity. It prefers to move shards without open connections (`connected`), and
spreads idle shards by count. The policy's `high_mark` is the highest acceptable utilisation, and
`by` chooses whether loads or shard counts are evened out. `HOT_S` is how long an executor must stay
hot before shards move off it.

`World` runs the real controller against simulated executors in virtual time. Most tests add an
empty e2 to an e1 with 24 shards and a capacity of 100. A load of 1.0 per shard is thus just quiet,
and 12 moved shards are an even split.
"""

import pytest

from coordinator.core.balancing.trackers.urgency import CHANGE_WINDOW_S, HOT_S
from coordinator.core.model.policy import BalanceBy
from tests.core import command_builders as cmd
from tests.core.balancing.decisions.quiet_fleets import (
    KEYS,
    add_empty_executor,
    attention_by_hold,
    is_fleet_quiet,
    rule_against_moving,
    uniform_loads,
    world_with_one_executor,
)
from tests.core.controller_world import World


def test_light_load_stays_uneven_and_needs_no_attention():
    world = world_with_one_executor(uniform_loads(1.0))
    add_empty_executor(world)
    world.run_for(HOT_S + 40)
    assert world.shard_counts == {"e1": 24, "e2": 0}
    assert attention_by_hold(world) == {"quiet": False}
    assert rule_against_moving(world, "0") == "quiet"
    world.elect_leader()
    world.run_for(seconds=80)
    assert world.shard_counts["e2"] == 0
    # "listening" is the hold in which a new leader first collects load samples.
    assert attention_by_hold(world) == {"listening": False}


@pytest.mark.parametrize(
    ("load", "policy", "moved"),
    [
        (1.1, {}, 12),  # once begun, levelling continues below the mark
        (1.0, {"quiet_mark": 0.001}, 12),
        (1.0, {"quiet_mark": 0.2}, 4),  # down to an explicit mark: 20 shards remain
        (2.0, {"quiet_mark": 0.5}, 0),
        (1.0, {"high_mark": 0.2}, 12),  # the default mark is a quarter of this
        (1.0, {"by": BalanceBy.COUNT}, 12),
    ],
)
def test_the_load_and_the_policy_decide_how_many_shards_move_to_a_new_executor(load, policy, moved):
    world = world_with_one_executor(uniform_loads(load), **policy)
    add_empty_executor(world)
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == moved


@pytest.mark.parametrize(("mark", "moved"), [(None, 12), (0.25, 0)])
def test_a_requested_rebalance_overrides_only_the_default_mark(mark, moved):
    world = world_with_one_executor(uniform_loads(1.0), quiet_mark=mark)
    add_empty_executor(world)
    world.run_for(seconds=10)
    world.soft_state.balancer.request_rebalance(world.now)
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == moved


def test_a_scale_out_follows_a_rise_that_the_smoothed_loads_do_not_show_yet():
    loads = uniform_loads(0.1)
    world = world_with_one_executor(loads).run_for(seconds=60)
    loads.update(uniform_loads(3.0))
    world.run_for(seconds=10)
    add_empty_executor(world)
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == 12


@pytest.mark.long
def test_a_spike_moves_nothing_but_a_lasting_rise_does():
    """A rise must last HOT_S, except within CHANGE_WINDOW_S after the fleet has changed."""
    loads = uniform_loads(0.1)
    world = world_with_one_executor(loads)
    add_empty_executor(world)
    world.run_for(CHANGE_WINDOW_S + 200)
    loads.update(uniform_loads(2.0))
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == 0
    world.run_for(HOT_S + 30)
    assert world.shard_counts["e2"] == 11  # within 10 % of an even load


def test_without_a_declared_capacity_even_a_tiny_load_is_balanced():
    world = World(executors=1, shards=24, load_of=lambda _: 0.001).run_until_settled()
    world.run_for(seconds=30)
    world.add_executor("e2")
    assert not is_fleet_quiet(world)
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == 12


def test_a_fleet_is_quiet_once_only_a_single_heavy_shard_exceeds_the_mark():
    world = world_with_one_executor(uniform_loads(0.5) | {"0": 40.0})
    add_empty_executor(world, "e2")
    add_empty_executor(world, "e3")
    assert not is_fleet_quiet(world)
    world.run_for(seconds=40)
    assert is_fleet_quiet(world)


@pytest.mark.parametrize("handoff_limit", [1, 4])
@pytest.mark.parametrize("connected", [KEYS[:12], KEYS[12:]])
def test_shards_without_connections_move_first(connected, handoff_limit):
    # The connected shards are slightly heavier, so each would take more load off e1.
    loads = uniform_loads(2.0) | dict.fromkeys(connected, 2.1)
    world = world_with_one_executor(loads, max_in_flight_per_executor=handoff_limit)
    world.executors["e1"].connected = set(connected)
    world.run_for(seconds=3)
    add_empty_executor(world)
    world.run_for(seconds=40)
    assert set(world.namespace.owned("e2")) == set(KEYS) - set(connected)


def test_connected_shards_still_move_off_a_hot_executor():
    # Only "0" has no connection, and moving it takes almost no load off e1.
    world = world_with_one_executor(uniform_loads(4.0) | {"0": 0.1})
    world.executors["e1"].connected = set(KEYS[1:])
    world.run_for(seconds=3)
    add_empty_executor(world)
    world.run_for(seconds=20)
    assert 11 <= world.shard_counts["e2"] <= 13


def test_an_explanation_names_open_connections():
    # With a move budget of zero, every shard is still on e1 when it is explained.
    world = world_with_one_executor(uniform_loads(2.0), move_budget_ratio=0.0)
    world.executors["e1"].connected = {"0"}
    add_empty_executor(world)
    world.run_for(seconds=20)
    # "1" could move, but other moves score higher.
    assert [rule_against_moving(world, key) for key in ("0", "1")] == ["connected", "outscored"]


@pytest.mark.parametrize("load", [0.5, 20.0])
def test_a_scale_out_spreads_idle_shards_and_then_stops_moving(load):
    world = world_with_one_executor(uniform_loads(0.0) | {"0": load, "1": load})
    world.executors["e1"].connected = {"2", "3"}
    world.apply_command(cmd.pin("4", "e1"))
    add_empty_executor(world)
    world.run_for(seconds=20)
    assert world.shard_counts == {"e1": 12, "e2": 12}
    # The connected and pinned shards stay.
    assert {"2", "3", "4"} <= set(world.keys_owned_by("e1"))
    started_at = world.now
    world.run_for(CHANGE_WINDOW_S + 30)
    assert world.shards_moved_since(started_at) == []


@pytest.mark.parametrize(("by", "moved"), [(BalanceBy.AUTO, 12), (BalanceBy.LOAD, 0)])
def test_shards_that_were_used_earlier_count_as_idle_on_a_quiet_executor(by, moved):
    loads = uniform_loads(0.5)
    world = world_with_one_executor(loads, by=by)
    loads.update(dict.fromkeys(KEYS[12:], 0.0))
    world.run_for(seconds=5)
    add_empty_executor(world)
    world.run_for(seconds=20)
    # The 12 shards that became idle move, unless the policy balances by load only.
    assert set(world.namespace.owned("e2")) == set(KEYS[12 : 12 + moved])
