"""When the controller makes urgent moves, which by default are exempt from the move budget.

Routine balancing (fine tuning) moves only a few shards per minute, and uses smoothed loads, which
lag behind a sudden change. An urgent rebalance starts after the fleet changes, at an operator's
request, or when an executor has been saturated (at its capacity) for `WAIT_MAX_S` or far above the
others for `HOT_S`. `urgency.trigger` is set while one is in progress. The executors here do not
report the pause of a move. `test_relief.py` covers those that do.

The policy's `by` chooses what is evened out: load, shard count, or (AUTO) load if any is reported.
`BudgetScope.ALL` applies the move budget to urgent moves too. `World` runs the real controller
against simulated executors in virtual time.
"""

import pytest

from coordinator.core.balancing.trackers.overload import WAIT_MAX_S
from coordinator.core.balancing.trackers.urgency import HOT_S
from coordinator.core.model.policy import BalanceBy, BudgetScope
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.tracking.capacity import is_saturated
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def scaled_out_world(load_of=lambda _key: 1.0, **policy):
    """e1 owns all 24 shards, and the empty executor "new" has just been started."""
    world = World(executors=1, shards=24, policy=balancer_policy(**policy), load_of=load_of)
    world.run_until_settled()
    world.run_for(seconds=30)
    world.add_executor("new")
    return world


def load_with_one_heavy_shard(key):
    """Shard 0 has as much load as the other 23 together."""
    return 23.0 if key == "0" else 1.0


@pytest.mark.parametrize(
    ("by", "load_of", "sorted_shard_counts"),
    [
        # A load of None is not reported.
        (BalanceBy.AUTO, lambda _: None, [12, 12]),
        (BalanceBy.AUTO, lambda _: 0.0, [12, 12]),
        (BalanceBy.AUTO, load_with_one_heavy_shard, [1, 23]),
        (BalanceBy.COUNT, load_with_one_heavy_shard, [12, 12]),
        (BalanceBy.LOAD, load_with_one_heavy_shard, [1, 23]),
        (BalanceBy.LOAD, lambda _: None, [0, 24]),
    ],
)
def test_a_scale_out_is_balanced_and_an_election_changes_nothing(by, load_of, sorted_shard_counts):
    world = scaled_out_world(load_of, by=by).run_for(seconds=20)
    assert sorted(world.shard_counts.values()) == sorted_shard_counts
    elected_at = world.now
    world.elect_leader()
    world.run_for(seconds=30)
    assert world.shards_moved_since(elected_at) == []


def test_shards_that_report_no_load_weigh_zero_if_others_report_some():
    world = scaled_out_world(lambda key: 1.0 if int(key) < 16 else None).run_for(seconds=20)
    # Shards 16 to 23 report no load.
    assert world.soft_state.loads.smoothed("23") == 0.0
    # The 16 shards that do report a load are split evenly.
    assert sum(int(key) < 16 for key in world.namespace.owned("new")) == 8


@pytest.mark.parametrize("policy", [{"move_budget_ratio": 0.02}, {"budget_scope": BudgetScope.ALL}])
def test_a_non_default_move_budget_also_limits_urgent_moves(policy):
    # With 24 shards, both budgets come to the minimum of two moves per minute.
    world = scaled_out_world(**policy)
    world.run_for(seconds=25)
    assert world.shard_counts["new"] == 2


def test_a_new_leader_finishes_a_scale_out():
    world = scaled_out_world()
    # The leader changes when the new executor has 4 of its 12 shards.
    world.run_until(lambda w: w.shard_counts.get("new") == 4, within_s=10)
    world.elect_leader()
    world.run_for(HOT_S + 30)
    assert world.shard_counts["new"] == 12


def world_after_load_shift(capacity, **policy):
    """After a steady period, the load of each of e1's six shards triples: e1 has 18 and e2 has 6.

    Returns the world and the changed loads by key, which a test can change again.
    """
    loads = {}
    world = World(
        executors=2,
        shards=12,
        policy=balancer_policy(**policy),
        load_of=lambda key: loads.get(key, 1.0),
    )
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled()
    world.run_for(seconds=200)
    loads.update(dict.fromkeys(world.namespace.owned("e1"), 3.0))
    world.soft_state.balancer.tuning_from = world.now + 3600  # put off fine tuning
    return world, loads


# A load of 18 saturates a capacity of 15. With a capacity of 25, e1 is only hot.
@pytest.mark.parametrize(("capacity", "wait_s"), [(15.0, WAIT_MAX_S), (25.0, HOT_S)])
def test_a_lasting_overload_is_relieved_using_recent_rather_than_smoothed_loads(capacity, wait_s):
    world, _ = world_after_load_shift(capacity)
    # Nothing has moved 10 s before the wait ends. Two shards have moved 30 s after it.
    world.run_for(wait_s - 10)
    assert world.shard_counts == {"e1": 6, "e2": 6}
    world.run_for(seconds=40)
    assert world.shard_counts == {"e1": 4, "e2": 8}  # a load of 12 each


def test_short_repeated_overloads_move_nothing():
    world, loads = world_after_load_shift(capacity=15.0)
    started_at = world.now
    # Four times, e1 is saturated for half of the required time, and then recovers.
    for load in [3.0, 1.0, 1.0] * 4:
        loads.update(dict.fromkeys(loads, load))
        world.run_for(WAIT_MAX_S / 2)
    assert world.shards_moved_since(started_at) == []


@pytest.mark.heavy
def test_a_load_that_rises_falls_and_rises_again_causes_no_moves_on_the_second_rise():
    world, loads = world_after_load_shift(capacity=25.0)
    counts = []
    for load in (3.0, 1.0, 3.0):
        loads.update(dict.fromkeys(loads, load))
        world.run_for(seconds=300)
        counts.append(world.shard_counts["e1"])
    # The first rise moves two shards off e1. When the load falls, only one returns, because the
    # smoothed loads include the time at high load. With five shards, e1 does not count as hot after
    # the second rise, so nothing moves.
    assert counts == [4, 5, 5]


def test_nothing_moves_when_every_executor_is_cordoned():
    world, _ = world_after_load_shift(capacity=15.0)
    for name in world.executors:
        world.apply_command(cmd.cordon(name))
    world.run_for(2 * WAIT_MAX_S)
    assert world.shard_counts == {"e1": 6, "e2": 6}


def test_a_lagging_event_loop_is_saturation_without_a_declared_capacity():
    world = World(executors=1, shards=4).run_until_settled()
    world.run_for(seconds=10)
    assert not is_saturated(world.namespace, world.soft_state, "e1")
    # Lag counts as saturation only if several reports in a row show it.
    for _ in range(10):
        world.soft_state.loads.observe_process("e1", ProcessSignals(event_loop_lag_s=1.0))
    assert is_saturated(world.namespace, world.soft_state, "e1")


def test_an_operator_can_start_a_rebalance():
    world, _ = world_after_load_shift(capacity=25.0)
    world.run_for(seconds=60)
    world.soft_state.balancer.request_rebalance(world.now)
    # The smoothed loads reflect only part of the rise, and would call for one move.
    world.run_for(seconds=2)
    assert world.shard_counts == {"e1": 4, "e2": 8}
    world.run_for(seconds=8)
    # The rebalance has ended.
    assert world.soft_state.balancer.urgency.trigger is None


def test_a_rebalance_ends_if_only_a_swap_would_help_and_the_handoff_limit_forbids_it():
    # e1 has 6 + 6 and e2 has 4 + 4. A swap needs two handoffs at once.
    loads = {"0": 6.0, "1": 4.0, "2": 6.0, "3": 4.0}
    world = World(executors=2, shards=4, policy=balancer_policy(max_in_flight=1), load_of=loads.get)
    world.run_until_settled()
    world.run_for(seconds=30)
    world.soft_state.balancer.request_rebalance(world.now)
    world.run_for(seconds=10)
    assert world.soft_state.balancer.urgency.trigger is None


def test_an_added_executor_is_filled_by_fresh_loads():
    world, _ = world_after_load_shift(capacity=25.0)
    world.run_for(seconds=20)
    world.add_executor("new").capacity = 25.0
    world.run_for(seconds=5)
    assert world.shard_counts["e1"] == 3  # by the smoothed loads, it would keep four


def world_after_burst(capacity, **policy):
    """Four executors have 40 shards of load 1 and 40 idle ones each. One on e1 has risen to 41."""
    loads = {}
    world = World(executors=4, shards=320, policy=balancer_policy(**policy), load_of=loads.get)
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled()
    for name in world.executors:
        loads.update(zip(world.keys_owned_by(name), [1.0, 0.0] * 40, strict=True))
    world.run_for(seconds=100)
    loads[world.keys_owned_by("e1")[0]] = 41.0
    world.soft_state.balancer.tuning_from = world.now + 3600  # put off fine tuning
    return world, loads


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("capacity", "policy", "tolerance"),
    [(100.0, {}, 0.1), (80.0, {}, 0.05), (100.0, {"high_mark": 0.6, "low_mark": 0.5}, 0.05)],
    ids=["hot", "full", "marks"],
)
def test_a_burst_moves_only_enough_shards_and_no_idle_ones(capacity, policy, tolerance):
    world, loads = world_after_burst(capacity, **policy)
    since = world.now
    world.run_for(HOT_S + 60)
    assert all(loads[key] for key in world.shards_moved_since(since))
    load = sum(loads[key] for key in world.keys_owned_by("e1"))
    assert load == pytest.approx(50 * (1 + tolerance), abs=1.1)
    assert not world.soft_state.balancer.urgency.has_seen_full


@pytest.mark.parametrize(("idle", "count"), [(10, 30), (60, 60)], ids=["14_percent", "50_percent"])
def test_counts_are_evened_only_after_a_large_shortfall_and_then_fully(idle, count):
    world = World(executors=1, shards=60 + idle, load_of=lambda key: float(int(key) < 60))
    world.run_until_settled().run_for(seconds=30).add_executor("new")
    world.run_for(seconds=40)
    assert world.shard_counts["new"] == pytest.approx(count, abs=1)
    assert not world.soft_state.balancer.urgency.evening_pools


def test_a_slow_scale_out_continues_although_the_old_executor_stays_hot():
    world = scaled_out_world(budget_scope=BudgetScope.ALL, budget_window_s=120.0)
    world.run_for(HOT_S + 60)
    assert world.soft_state.balancer.urgency.trigger == "fleet_change"
