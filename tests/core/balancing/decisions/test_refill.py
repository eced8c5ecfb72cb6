"""A rolling restart leaves a fleet as balanced as it was, although its balancer fills no executor.

Four executors of capacity 1 run 40 shards of load 0.07, so each is at 0.70.
"""

from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core.commands import ResumeBalancer
from coordinator.core.model.policy import BalancerMode, BalancerPolicy, Policy
from coordinator.core.model.reports import HealthReport
from coordinator.core.model.shard import Cause
from coordinator.core.tracking.deploys import fleet_restart
from tests.core import command_builders as cmd
from tests.core.balancing.decisions.quiet_fleets import attention_by_hold
from tests.core.controller.deploys import moves_since, shut_down_gracefully
from tests.core.controller_world import World

DRY_RUN = BalancerPolicy(mode=BalancerMode.DRY_RUN)
MARKS = BalancerPolicy(high_mark=0.75, low_mark=0.65)
QUIET = BalancerPolicy(quiet_mark=0.95)
NAMES = ("e1", "e2", "e3", "e4")


def world_with(balancer, load=0.07, **policy):
    world = World(
        executors=4, shards=40, policy=Policy(balancer=balancer, **policy), load_of=lambda _: load
    )
    # The ownership history takes its times from the acknowledgements.
    apply = world.apply_command
    world.apply_command = lambda command: apply(replace(command, at_ms=world.wall_ms))
    return world.run_until_settled().run_for(seconds=30)


def stop(world, name):
    shut_down_gracefully(world, name, back_within_s=0)
    world.run_for(seconds=2)


def start(world, name, version=""):
    if name in world.executors:
        world.executors[name].start_again(version)
    else:
        world.add_executor(name).version = version
    world.run_for(seconds=3)


def same_names(world, after_stop):
    for name in NAMES:
        stop(world, name)
        after_stop()
        start(world, name)


def overlapping(world, after_stop):
    stop(world, "e1")
    for stopped, name in pairwise(NAMES):
        stop(world, name)
        after_stop()
        start(world, stopped)
    start(world, "e4")


def crashes(world, after_stop):
    for name in NAMES:
        world.crash(name)
        world.run_for(seconds=12)
        after_stop()
        start(world, name)


def drains(world, after_stop):
    for name in NAMES:
        world.apply_command(cmd.drain(name))
        world.run_for(seconds=3)
        after_stop()
        world.apply_command(cmd.undrain(name))
        world.run_for(seconds=3)


def new_names(world, after_stop):
    for name in NAMES:
        stop(world, name)
        after_stop()
        start(world, f"new-{name}")


def surge(world, after_stop):
    for name in NAMES:
        start(world, f"new-{name}")
        stop(world, name)
        after_stop()


def counts(world):
    return sorted(world.shard_counts.values())


@pytest.mark.heavy
@pytest.mark.parametrize("has_elections", [False, True])
@pytest.mark.parametrize("deploy", [same_names, overlapping, crashes, drains])
def test_a_dry_run_gives_each_executor_its_own_shards_back(deploy, has_elections):
    world = world_with(DRY_RUN)
    world.apply_command(cmd.move_shard(world.keys_owned_by("e1")[0], "e2"))
    owners = world.run_for(seconds=1).owners
    deploy(world, world.elect_leader if has_elections else lambda: None)
    assert world.run_for(seconds=40).owners == owners
    assert Cause.BALANCE not in {move.cause for move in world.started_handoffs()}


@pytest.mark.heavy
@pytest.mark.parametrize("has_elections", [False, True])
@pytest.mark.parametrize(
    ("balancer", "deploy"),
    [
        (DRY_RUN, new_names),
        (DRY_RUN, surge),
        (QUIET, same_names),
        *((MARKS, deploy) for deploy in (same_names, overlapping, crashes, new_names, surge)),
    ],
)
def test_the_fleet_is_level_again_after_a_deploy(balancer, deploy, has_elections):
    world = world_with(balancer, load=0.05)
    deploy(world, world.elect_leader if has_elections else lambda: None)
    assert counts(world.run_for(seconds=35)) == [10] * 4


@pytest.mark.parametrize(("deploy", "moves_max"), [(same_names, 65), (surge, 40)])
def test_the_marks_wait_for_the_end_of_a_deploy_so_that_few_shards_move_twice(deploy, moves_max):
    world = world_with(MARKS)
    began = world.now
    deploy(world, lambda: None)
    assert attention_by_hold(world)["restarting"] is False
    assert counts(world.run_for(seconds=35)) == [10] * 4
    assert len(moves_since(world, began)) <= moves_max


def test_a_refill_waits_while_versions_differ():
    world = world_with(MARKS, load=0.05, mixed_version_hold_s=60.0)
    for executor in world.executors.values():
        executor.version = "v1"
    stop(world, "e1")
    start(world, "e1", version="v2")
    assert world.run_for(seconds=40).shard_counts["e1"] == 0
    assert counts(world.run_for(seconds=40)) == [10] * 4


def test_a_refill_moves_only_displaced_shards():
    world = world_with(MARKS, load=0.03)
    for key in world.keys_owned_by("e1")[:8]:
        world.apply_command(cmd.move_shard(key, "e2"))
    world.run_for(seconds=1)
    displaced, began = set(world.keys_owned_by("e3")), world.now
    stop(world, "e3")
    start(world, "e3")
    assert world.run_for(seconds=35).shard_counts["e3"] > 0
    assert set(world.shards_moved_since(began)) == displaced


@pytest.mark.heavy
@pytest.mark.parametrize("balancer", [DRY_RUN, MARKS])
@pytest.mark.parametrize("deploy", [same_names, new_names, surge])
def test_a_scale_out_after_a_deploy_moves_nothing(balancer, deploy):
    world = world_with(balancer)
    deploy(world, lambda: None)
    world.run_for(seconds=35)
    start(world, "added")
    assert world.run_for(seconds=35).shard_counts["added"] == 0


@pytest.mark.parametrize("balancer", [DRY_RUN, MARKS])
def test_a_shard_with_running_work_returns_when_the_work_has_ended(balancer):
    world = world_with(balancer, load=0.05)
    keys = world.keys_owned_by("e1")
    stop(world, "e1")
    for executor in world.executors.values():
        executor.working = set(keys)
    start(world.run_for(seconds=3), "e1")
    assert world.run_for(seconds=35).shard_counts["e1"] == 0
    for executor in world.executors.values():
        executor.working = set()
    assert world.run_for(seconds=20).keys_owned_by("e1") == keys


def test_a_dry_run_leaves_the_shards_that_an_operator_has_placed():
    world = world_with(DRY_RUN)
    moved, pinned, *others = world.keys_owned_by("e1")
    stop(world, "e1")
    world.apply_command(cmd.move_shard(moved, "e3" if world.owners[moved] == "e2" else "e2"))
    world.apply_command(cmd.pin(pinned, world.owners[pinned]))
    start(world, "e1")
    began = world.now - 3
    assert world.run_for(seconds=30).keys_owned_by("e1") == others
    assert sorted(world.shards_moved_since(began)) == sorted([*others, moved])


def test_the_suspects_of_two_crashes_are_not_given_back():
    world = world_with(DRY_RUN)
    keys = set(world.keys_owned_by("e1"))
    world.crash("e1")
    suspects = keys.intersection(world.run_for(seconds=15).keys_owned_by("e2"))
    world.crash("e2")
    start(world.run_for(seconds=15), "e1")
    assert suspects
    assert set(world.run_for(seconds=5).keys_owned_by("e1")) == keys - suspects


def test_shards_are_given_back_within_the_limits():
    world = world_with(DRY_RUN, drain_in_flight=2)
    stop(world, "e1")
    world.executors["e1"].max_shards = 5
    world.executors["e1"].starts_slowly = set(world.owners)
    start(world, "e1")
    assert world.run_for(seconds=10).shard_counts["e1"] == 2
    world.executors["e1"].starts_slowly = set()
    assert world.run_for(seconds=20).shard_counts["e1"] == 5


def test_nothing_is_given_back_while_balancing_is_paused():
    world = world_with(DRY_RUN)
    world.apply_command(cmd.pause_balancer())
    stop(world, "e1")
    start(world, "e1")
    assert world.run_for(seconds=20).shard_counts["e1"] == 0
    world.apply_command(ResumeBalancer(namespace=cmd.NS))
    assert world.run_for(seconds=3).shard_counts["e1"] == 10


@pytest.mark.parametrize("balancer", [DRY_RUN, MARKS])
def test_a_restarted_executor_gets_shards_only_once_its_health_check_passes(balancer):
    world = world_with(balancer)
    stop(world, "e1")
    world.executors["e1"].report_health = lambda _now: HealthReport(5.0, 2.0, "disk full")
    world.apply_command(cmd.pause_balancer())  # a first heartbeat cannot report the check
    start(world, "e1")
    world.apply_command(ResumeBalancer(namespace=cmd.NS))
    assert world.run_for(seconds=6).shard_counts["e1"] == 0
    world.executors["e1"].report_health = lambda _now: HealthReport(1.0)
    assert world.run_for(seconds=120).shard_counts["e1"] >= 8


def test_a_shard_that_fails_on_its_former_owner_is_not_given_back_again():
    world = world_with(DRY_RUN)
    failing, *others = world.keys_owned_by("e1")
    stop(world, "e1")
    world.executors["e1"].fails_to_start = {failing}
    start(world, "e1")
    began = world.run_for(seconds=10).now
    assert world.run_for(seconds=30).keys_owned_by("e1") == others
    assert world.is_settled()
    assert not world.shards_moved_since(began)


def test_a_shard_that_crashes_its_executors_is_still_parked_in_a_dry_run():
    world = world_with(DRY_RUN)
    for executor in world.executors.values():
        executor.crashes_on_start, executor.restarts_after_s = {"0"}, 15.0
    world.crash(world.owners["0"])
    world.run_until(lambda w: w.namespace.strikes.auto_parked, within_s=200)
    assert list(world.namespace.strikes.auto_parked) == ["0"]


def test_a_new_leader_finds_the_displaced_shards_of_a_fleet_that_is_hours_old():
    world = world_with(DRY_RUN)
    for name, record in world.namespace.executors.items():
        world.namespace.executors[name] = replace(record, joined_at_ms=0)
    parked, *others = world.keys_owned_by("e1")
    stop(world, "e1")
    world.apply_command(cmd.park(parked))
    # A restart in place changes epochs in the history, but no owner.
    world.executors["e2"].restart(is_proven_dead=True)
    world.run_for(seconds=3)
    world.elect_leader()
    start(world.run_for(seconds=3), "e1")
    assert world.run_for(seconds=5).keys_owned_by("e1") == others


def test_a_scale_in_is_forgotten_in_the_end(monkeypatch):
    monkeypatch.setattr(fleet_restart, "ABANDONED_AFTER_S", 20.0)
    world = world_with(DRY_RUN)
    stop(world, "e1")
    start(world.run_for(seconds=25), "e1")
    assert world.run_for(seconds=30).shard_counts["e1"] == 0
