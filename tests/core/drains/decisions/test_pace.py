"""A drain asks for early reports of its starts, and waits for each moved shard that fails."""

import pytest

from coordinator.core.drains.decisions.pace import start_poll_s
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.tracking.in_flight import wants_start_reports
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World
from tests.core.drains.worlds import (
    begin_drain,
    break_shards,
    drain_holds,
    drainable_world,
    repair,
    result_of,
)
from tests.core.heartbeats import build_heartbeat


def draining_world(policy=None):
    """The first moves from e1 are in flight."""
    world = World(executors=2, shards=300, policy=policy or Policy()).run_until_settled()
    world.apply_command(cmd.drain_with_result("e1"))
    world.tick()
    return world


def moving_keys(world):
    return sorted({*world.namespace.in_flight, *world.soft_state.starts.keys()})


def asks_for_reports(world):
    heartbeat = build_heartbeat("e2", received_at=world.now)
    return wants_start_reports(world.namespace, world.soft_state, heartbeat)


def report(world, started, failing=()):
    heartbeat = build_heartbeat("e2", received_at=world.now, failing=dict.fromkeys(failing))
    world.soft_state.drain_pace.record_heartbeat(heartbeat, started)


@pytest.mark.parametrize("limit", [64, 128])
def test_quick_starts_shorten_the_rounds_until_the_drain_ends(limit):
    world = draining_world(Policy(drain_in_flight=limit))
    assert asks_for_reports(world)
    report(world, moving_keys(world))
    assert start_poll_s(world.namespace, world.soft_state) == 0.1
    assert len(moving_keys(world)) == limit
    world.run_for(seconds=20)
    assert world.shard_counts["e2"] == 300
    assert not asks_for_reports(world)
    assert start_poll_s(world.namespace, world.soft_state) == 0.25


@pytest.mark.parametrize(
    "policy",
    [
        Policy(drain_in_flight=63),
        balancer_policy(max_in_flight=8),
        balancer_policy(max_in_flight_per_executor=1),
    ],
)
def test_a_drain_under_the_users_limit_waits_for_heartbeats(policy):
    world = draining_world(policy)
    assert len(moving_keys(world)) == policy.drain_in_flight
    assert not asks_for_reports(world)


def test_a_limit_that_is_set_during_a_drain_applies_at_once():
    world = draining_world()
    world.apply_command(cmd.set_policy(Policy(drain_in_flight=2)))
    world.tick()
    assert not asks_for_reports(world)


@pytest.mark.parametrize(("failed", "is_early"), [(24, True), (64, False)])
def test_a_target_whose_starts_mostly_fail_reports_none_early(failed, is_early):
    world = draining_world()
    keys = moving_keys(world)
    report(world, keys, failing=keys[:failed])
    assert asks_for_reports(world) == is_early


def stalled_world(how="task"):
    """The drain of e1 has moved as many shards as it may have in flight, and they fail."""
    world = drainable_world(shards=30, drain_in_flight=4)
    break_shards(world, world.keys_owned_by("e1"), "e2", "e3", how=how)
    begin_drain(world).run_for(6)
    assert world.shard_counts["e1"] == 6
    return world


@pytest.mark.heavy
@pytest.mark.parametrize("how", ["task", "start", "job"])
def test_failing_shards_stay_in_flight_through_an_election_for_five_minutes(how):
    world = stalled_world(how)
    world.run_for(100).elect_leader()
    assert world.run_for(185).shard_counts["e1"] == 6
    assert world.run_for(20).shard_counts["e1"] == 2


def test_a_repair_lets_the_drain_go_on_after_ten_seconds():
    world = stalled_world()
    assert drain_holds(world).keys() == {"moved_shards_fail"}
    repair(world)
    assert world.run_for(3).shard_counts["e1"] == 6
    assert world.run_for(12).shard_counts["e1"] == 0
    assert not drain_holds(world)


@pytest.mark.parametrize("how", ["task", "start"])
@pytest.mark.parametrize("reason", ["exit", "pin", "pin_from_the_drained", "cut_off", "failover"])
def test_failing_shards_delay_no_other_required_move(how, reason):
    world = stalled_world(how)
    source = "e2" if reason == "pin" else "e1"
    key = min(world.namespace.owned(source).keys() - world.namespace.drained.keys())
    if reason == "exit":
        world.executors["e1"].status = ExecutorStatus.LEAVING
    elif reason == "cut_off":
        world.soft_state.exclusions.exclude(Fault.CUT_OFF, "e1", world.now, 1.0)
    elif reason == "failover":
        world.crash("e1")
    else:
        world.apply_command(cmd.pin(key, "e3"))
    world.run_until(lambda w: w.owners[key] != source, within_s=12)


def test_a_pin_waits_for_slow_starts_while_an_exit_does_not():
    world = drainable_world(drain_in_flight=1)
    for name in ("e2", "e3"):
        world.executors[name].starts_slowly = {*world.keys_owned_by("e1")}
    key = world.keys_owned_by("e2")[0]
    begin_drain(world).run_for(3).apply_command(cmd.pin(key, "e3"))
    world.executors["e1"].status = ExecutorStatus.LEAVING
    world.run_until(lambda w: not w.shard_counts["e1"], within_s=4)
    assert world.owners[key] == "e2"


def test_a_pin_that_cannot_move_does_not_delay_the_sorting(monkeypatch):
    monkeypatch.setattr("coordinator.core.drains.trackers.drain_order.SLICE_SHARDS", 1)
    world = drainable_world()
    world.apply_command(cmd.cordon("e3"))
    world.apply_command(cmd.pin(world.keys_owned_by("e2")[0], "e3"))
    assert len(begin_drain(world).run_for(0.1).started_handoffs()) == 4


def test_shards_that_failed_before_their_move_do_not_stay_in_flight():
    world = drainable_world(shards=30, drain_in_flight=4)
    break_shards(world, world.keys_owned_by("e1"), "e1", "e2", "e3")
    assert begin_drain(world.run_for(3)).run_for(8).shard_counts["e1"] == 0


def test_the_executor_on_which_moved_shards_fail_can_be_drained_at_once():
    world = drainable_world(shards=12, drain_in_flight=2)
    break_shards(world, world.keys_owned_by("e1"), "e2")
    begin_drain(world).run_for(8)
    assert result_of(world).failing == 2
    assert begin_drain(world, "e2").run_for(25).shard_counts["e3"] == 12


@pytest.mark.heavy
@pytest.mark.parametrize("size", ["memory", "load"])
@pytest.mark.parametrize("has_to_wait", [False, True])
def test_the_biggest_shards_go_first_from_outside_the_window(size, has_to_wait, monkeypatch):
    monkeypatch.setattr("coordinator.core.moves.trackers.move_search.EXAMINED_MAX", 8)
    monkeypatch.setattr("coordinator.core.drains.trackers.drain_order.SLICE_SHARDS", 7)
    world = drainable_world(shards=180, drain_in_flight=2, max_memory_per_executor=10_000)
    big = world.keys_owned_by("e1")[-4:]
    if size == "memory":
        world.shard_memory = dict.fromkeys(big, 2_400)
    else:
        world.load_of = lambda key: 50.0 if key in big else 1.0
    closed = ["e2", "e3"] if has_to_wait else []
    for name in closed:
        world.apply_command(cmd.cordon(name))
    begin_drain(world.run_for(30)).run_for(0.7)
    for name in closed:
        world.apply_command(cmd.uncordon(name))
    world.run_until(lambda w: not w.shard_counts["e1"], within_s=90)
    assert sorted(move.key for move in world.started_handoffs()[:4]) == big
