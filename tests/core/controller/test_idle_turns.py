"""Namespaces in which nothing happens get few turns, and no deadline is late for that."""

from collections import Counter
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller import controller, idle_turns
from coordinator.core.controller.idle_turns import IDLE_S
from coordinator.core.model.reports import HealthReport
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy
from tests.core.command_builders import NS
from tests.core.controller.deploys import shut_down_gracefully
from tests.core.controller_world import NO_BALANCING, TICK_S, World
from tests.core.failures.decisions.cut_off_worlds import (
    A,
    B,
    C,
    block,
    web_world,
    world_with_c_cut_off,
)
from tests.core.failures.decisions.task_worlds import TaskWorld
from tests.core.ownership.decisions.worlds import world_in_mass_failure

RARE_PASSES = replace(NO_BALANCING, balancer=replace(NO_BALANCING.balancer, interval_s=60.0))
"""Each pass is a turn, and would hide a deadline that has none."""


def fill_cluster(world):
    """Add empty namespaces until there are 1,000."""
    world.steps_per_tick_max = 1_000
    for number in range(999):
        world.state.apply(cmd.create_namespace(name=f"n{number}"))
    return world.run_for(12)  # their claim windows end


@pytest.fixture
def among_1000(monkeypatch):
    """Like `fill_cluster`, but quick."""
    monkeypatch.setattr(idle_turns, "IDLE_TURNS_PER_S", idle_turns.IDLE_TURNS_PER_S / 1_000)


@pytest.mark.heavy
def test_among_1000_a_namespace_has_a_turn_every_5_s_or_without_executors_every_30_s():
    world, turns = fill_cluster(World()), Counter()
    world.controller.step = counting(world.controller.step, turns)
    world.run_for(60)
    assert 12 <= turns.pop(NS) <= 24  # also when a lease might have ended, and for a checkpoint
    assert len(turns) == 999
    assert set(turns.values()) <= {2, 3}


def counting(step, turns):
    def counted(*arguments):
        result = step(*arguments)
        turns.update(result.namespaces)
        return result

    return counted


@pytest.mark.heavy
@pytest.mark.parametrize(("is_full", "limit_s"), [(False, 1), (True, 5)])
def test_a_failure_report_waits_for_the_next_turn(is_full, limit_s):
    world, waits_s = TaskWorld(policy=RARE_PASSES), []
    soft = (fill_cluster(world) if is_full else world).soft_state
    for _ in range(5):
        world.revoked = {"0"}
        world.run_until(lambda _: soft.tasks.executors, within_s=3)
        since = world.now
        waits_s.append(
            world.run_until(lambda _, at=since: soft.verdicts.review_began_at >= at, within_s=10)
        )
        world.revoked, world.tasks = set(), {}
        world.run_for(7)
    assert limit_s / 2 - TICK_S < max(waits_s) <= limit_s + TICK_S


def resting_world(executors):
    return World(executors=executors, shards=4, policy=RARE_PASSES).run_for(12)


@pytest.mark.parametrize("executors", [0, 2])
@pytest.mark.parametrize(
    ("command", "is_in_effect"),
    [
        (cmd.cordon("e1"), lambda namespace: namespace.cordons),
        (cmd.drain("e1"), lambda namespace: namespace.drains),
        (cmd.pin("0", "e1"), lambda namespace: namespace.pinned),
        (cmd.pause_balancer(), lambda namespace: namespace.info.pause),
    ],
    ids=["cordon", "drain", "pin", "pause"],
)
@pytest.mark.usefixtures("among_1000")
def test_an_action_expires_on_time(executors, command, is_in_effect):
    world = resting_world(executors=2)
    apply_ok(world.state, replace(command, until_ms=world.wall_ms + 72_500))
    for name in [*world.executors][executors:]:
        world.stop_and_leave(name)
    took_s = world.run_until(lambda _: not is_in_effect(world.namespace), within_s=120)
    assert took_s == pytest.approx(72.5, abs=1.5 * TICK_S)


def waiting_move(world):
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].working = {key}
    world.apply_command(cmd.move_shard(key, "e2"))


def drain(world):
    world.apply_command(cmd.drain("e1"))


def pin_that_waits(world):
    world.apply_command(cmd.pin(world.keys_owned_by("e1")[0], "e2"))
    world.apply_command(cmd.cordon("e2"))


def ceiling(world):
    world.apply_command(cmd.set_policy(replace(RARE_PASSES, max_shards_per_executor=9)))


def crash_before_an_election(world):
    world.crash("e1")
    world.run_for(12).elect_leader()


def failing_check(world):
    world.executors["e1"].report_health = lambda _now: HealthReport(worked_s=9.0, failing_s=6.0)


@pytest.mark.parametrize(
    "cause", [waiting_move, drain, pin_that_waits, ceiling, crash_before_an_election, failing_check]
)
@pytest.mark.usefixtures("among_1000")
def test_a_namespace_that_waits_for_reports_or_timers_keeps_a_turn_every_second(cause):
    world, turns = resting_world(executors=3), Counter()
    cause(world)
    world.run_for(12).controller.step = counting(world.controller.step, turns)
    world.run_for(11)
    assert turns[NS] >= 10


# Each of these begins a wait, and returns its world and the condition that ends it.


def leave_all(world):
    for name in [*world.namespace.executors]:
        world.stop_and_leave(name)


def claim_window():
    world = World(executors=0, policy=RARE_PASSES, is_recovering=True)
    return world, lambda _: world.namespace.info.window is None


def shortened_lease():
    world = resting_world(executors=0)
    apply_ok(world.state, cmd.set_policy(replace(RARE_PASSES, lease_ttl_s=8.0)))
    return world, lambda _: world.namespace.info.lease_bound_s == 8.0


def lease():
    world = resting_world(executors=3)
    world.crash("e1")
    return world, lambda _: "e1" not in world.namespace.executors


def reservation(executors=3):
    world = resting_world(executors)
    shut_down_gracefully(world, "e1", back_within_s=17)
    assert world.namespace.reservations
    return world, lambda _: not world.namespace.reservations


def reservation_of_the_last_executor():
    return reservation(executors=1)


def park():
    world = resting_world(executors=3)
    for executor in world.executors.values():
        executor.fails_to_start = {"0"}
    apply_ok(world.state, cmd.move_shard("0", "e1" if world.owners["0"] != "e1" else "e2"))
    world.executors[world.owners["0"]].restart(is_proven_dead=True)
    world.run_until(lambda _: world.namespace.strikes.auto_parked, within_s=300)
    return world, lambda _: not world.namespace.strikes.auto_parked


def park_without_executors():
    world, is_over = park()
    leave_all(world)
    world.elect_leader()  # it begins the wait again
    return world, is_over


def cordon_of_a_cut_off_worker_that_has_left():
    world = world_with_c_cut_off(RARE_PASSES)
    leave_all(world)
    assert world.namespace.cordons
    return world, lambda _: not world.namespace.cordons


def settling_of_broken_links():
    world = web_world(policy=RARE_PASSES)
    block(world, A + B, C, both_ways=True)
    world.run_for(5).wake()
    return world, lambda _: world.namespace.cordons


def mass_failure():
    world = world_in_mass_failure(silent=4, balancer=RARE_PASSES.balancer, mass_failure_hold_s=32)
    return world, lambda _: len(world.namespace.executors) == 2


def imported_owner():
    world = World(shards=0, kind=NamespaceKind.OPEN, policy=RARE_PASSES).run_for(12)
    row = commands.ImportedShard(key="0", executor="absent")
    apply_ok(world.state, cmd.import_shards(row, wait_until_ms=world.wall_ms + 12_000))
    return world, World.is_settled


def failing_task():
    world = TaskWorld(policy=RARE_PASSES)
    owner, world.revoked = world.owners["0"], {"0"}
    world.run_for(2).wake()
    return world, lambda _: world.owners["0"] != owner


def double_owner():
    world = resting_world(executors=2)
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].keeps_running = {key}
    world.apply_command(cmd.move_shard(key, "e2"))
    world.run_for(2.5).wake()
    return world, lambda _: world.leader_commands(commands.NoteStrays)


def requested_checkpoint():
    world = resting_world(executors=0)
    world.soft_state.loads.restore([("0", 1.0, 1.0)], world.now)
    world.soft_state.checkpoint.request(world.now)
    world.wake()
    return world, lambda _: world.leader_commands(commands.RecordLoads)


def status_after_the_last_exit():
    world = World(policy=balancer_policy(high_mark=0.8)).run_for(12)
    assert world.soft_state.stats.plan is not None
    leave_all(world)
    return world, lambda _: world.soft_state.stats.plan is None


@pytest.mark.heavy
@pytest.mark.parametrize(
    "begin",
    [
        claim_window,
        shortened_lease,
        lease,
        reservation,
        reservation_of_the_last_executor,
        park,
        park_without_executors,
        cordon_of_a_cut_off_worker_that_has_left,
        settling_of_broken_links,
        mass_failure,
        imported_owner,
        failing_task,
        double_owner,
        requested_checkpoint,
        status_after_the_last_exit,
    ],
)
@pytest.mark.usefixtures("among_1000")
def test_a_wait_ends_as_soon_as_with_a_turn_every_second(begin, monkeypatch):
    def wait_s():
        world, is_over = begin()
        return world.run_until(is_over, within_s=120)

    took_s = wait_s()
    monkeypatch.setattr(controller, "idle_s", lambda *_: IDLE_S)
    assert 0 < took_s <= wait_s() + IDLE_S
