"""An urgent rebalance is for the executors that caused it, and leaves the rest to fine tuning."""

from math import inf

import pytest

from coordinator.core.balancing.decisions.capacity import simulation_options
from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.balancing.trackers.state import SAMPLE_MAX_S
from coordinator.core.balancing.trackers.urgency import HOT_S
from coordinator.core.model.policy import BalancerMode
from coordinator.core.planner import Scenario, run_to_completion
from coordinator.core.planner.capacity import simulate_sizes
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller.deploys import moves_since, restart_gracefully
from tests.core.controller_world import World
from tests.core.placement.pools_and_ceilings import reason_for_staying

POLICY = {"smoothing_horizon_s": 4.0}


def uneven_world(shard_loads=(1.15, 1.15, 1.0, 0.6), capacity=1.0):
    """Executors at rest have 20 shards each, with these loads. Fine tuning is put off."""
    loads = {}
    world = World(
        executors=len(shard_loads),
        shards=20 * len(shard_loads),
        policy=balancer_policy(**POLICY),
        load_of=lambda key: loads.get(key, 1.0),
    )
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled().run_for(seconds=110)
    world.soft_state.balancer.tuning_from = inf
    for name, load in zip(world.executors, shard_loads, strict=True):
        loads.update(dict.fromkeys(world.keys_owned_by(name), load))
    return world.run_for(seconds=20), loads


def share_of(world, name):
    """The executor's load divided by the mean."""
    mean = sum(map(world.load_of, world.namespace.shards)) / len(world.namespace.executors)
    return sum(map(world.load_of, world.keys_owned_by(name))) / mean


def focus_of(world):
    return world.soft_state.balancer.shown_focus(world.namespace, world.now)


def elect(world):
    world.elect_leader()
    world.soft_state.balancer.tuning_from = inf


@pytest.mark.heavy
@pytest.mark.parametrize(
    "interrupt",
    [lambda _: None, elect, lambda world: world.add_executor("second")],
    ids=["alone", "election", "second_join"],
)
def test_only_added_executors_are_filled_although_another_is_colder(interrupt):
    world, _ = uneven_world()
    since = world.now
    world.add_executor("new")
    world.run_until(lambda _: world.shard_counts.get("new", 0) >= 4, within_s=5)
    assert focus_of(world) == ["new"]
    interrupt(world)
    world.run_for(seconds=20)
    added, moves = {"new", "second"} & world.executors.keys(), moves_since(world, since)
    assert {move.target for move in moves} == added
    assert {move.source for move in moves[:4]} == {"e1", "e2"}
    assert min(share_of(world, name) for name in added) > 0.94
    assert focus_of(world) == []


@pytest.mark.parametrize("back_within_s", [0, 30])
def test_an_added_executor_gets_its_share_although_a_deploy_interrupts(back_within_s):
    world, _ = uneven_world()
    others = list(world.executors)
    world.add_executor("new")
    world.run_until(lambda _: world.shard_counts.get("new", 0) >= 4, within_s=5)
    for name in others:
        restart_gracefully(world, name, version="", back_within_s=back_within_s, down_s=2)
    assert share_of(world.run_for(seconds=60), "new") > 0.94


@pytest.mark.parametrize("version", ["v1", "v2"], ids=["at_rest", "beside_a_canary"])
def test_only_a_hot_executor_gives_up_shards(version):
    world, _ = uneven_world((1.3, 1.17, 0.75, 0.75))
    since = world.now
    for name, executor in world.executors.items():
        executor.version = version if name == "e4" else "v1"
    world.run_for(HOT_S + 40)
    assert {move.source for move in moves_since(world, since)} == {"e1"}
    assert share_of(world, "e1") <= 1.1


def test_an_executor_is_levelled_once_while_the_rebalance_continues_for_another():
    world, loads = uneven_world((1.0,) * 4)
    world.add_executor("hung").starts_slowly = set(world.namespace.shards)
    world.add_executor("new")
    since = world.run_for(seconds=12).now
    assert focus_of(world) == ["hung"]
    loads.update(dict.fromkeys(world.keys_owned_by("new"), 0.8))
    assert world.run_for(seconds=10).shards_moved_since(since) == []


def test_a_shard_between_other_executors_is_said_to_wait_for_fine_tuning():
    world, _ = uneven_world((1.3, 1.17, 0.75, 0.75))
    world.soft_state.balancer.urgency.start_levelling(["e1"])
    assert "may move it" in reason_for_staying(world, world.keys_owned_by("e1")[0])
    assert "left to fine tuning" in reason_for_staying(world, world.keys_owned_by("e2")[0])


@pytest.mark.parametrize(("capacity", "sources"), [(30.0, {"e1"}), (60.0, set())])
def test_after_a_departure_a_hot_executor_is_levelled_at_once_only_if_full(capacity, sources):
    world, _ = uneven_world((1.6, 1.0, 0.9, 0.1), capacity)
    since = world.now
    world.stop_and_leave("e4")
    world.run_for(seconds=12)
    assert {move.source for move in moves_since(world, since)} - {"e4"} == sources


def request_rebalance(world):
    world.soft_state.balancer.request_rebalance(world.now)
    assert focus_of(world) == sorted(world.executors)


def hold(world):
    world.apply_command(cmd.set_policy(balancer_policy(mode=BalancerMode.OFF, **POLICY)))
    world.run_for(seconds=10).apply_command(cmd.set_policy(balancer_policy(**POLICY)))


@pytest.mark.parametrize("cause", [request_rebalance, hold])
def test_some_rebalances_are_for_all_executors(cause):
    world, _ = uneven_world((1.3, 1.17, 0.75, 0.75))
    cause(world)
    world.run_for(seconds=15)
    assert [share_of(world, name) for name in world.executors] == pytest.approx([1] * 4, abs=0.05)


def test_the_capacity_advice_predicts_the_moves_of_a_join():
    world, _ = uneven_world((1.05, 1.05, 1.05, 0.72))
    soft, since = world.soft_state, world.now
    snapshot = run_to_completion(build_planner_input(world.namespace, soft, since))
    options = simulation_options(soft, world.namespace.info.policy.balancer, snapshot, since)
    [result] = simulate_sizes(Scenario(snapshot.executors, snapshot.holdings), [5], options)
    world.add_executor("new")
    assert len(moves_since(world.run_for(seconds=10), since)) == len(result.plan.moves)


@pytest.mark.parametrize("every_s", [200, 600, 605])
def test_fine_tuning_gets_short_turns_in_a_pause_that_keeps_being_renewed(every_s):
    balancer, turns = World().soft_state.balancer, []
    for now in range(1000, 7600):
        if (now - 1000) % every_s == 0:
            balancer.pause_tuning(SAMPLE_MAX_S, now)
        turns.append(balancer.may_tune(now))
    assert not any(turns[:600])
    assert sum(turns) == pytest.approx(600, abs=60)


def test_a_lasting_imbalance_is_repaired_in_such_a_turn():
    world, _ = uneven_world()
    since = world.now
    world.soft_state.balancer.pause_tuning(inf, since - SAMPLE_MAX_S + 10)
    assert world.run_for(seconds=9).shards_moved_since(since) == []
    assert world.run_for(seconds=20).new_owners_since(since) - {None} == {"e4"}
