"""Moves and drains that meet running work.

`World` runs the real controller against simulated executors in virtual time. An executor's stops
wait for the shards in `working`, which it also reports as busy unless `reports_busy` is False.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import HandoffStart, TargetKind
from coordinator.core.moves.decisions.deadlines import plan_deadlines
from coordinator.core.moves.decisions.withdrawals import why_withdraw
from coordinator.core.moves.trackers.running_work import WITHDRAWN_HOLD_S
from coordinator.core.state.assignments import release_cause
from coordinator.core.tracking.in_flight import free_handoffs
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, epoch_of, namespace_of, state_with
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state
from tests.core.placement.pools_and_ceilings import (
    hold_messages,
    reason_for_staying,
)


def world_with_work_on_e1(policy: Policy = NO_BALANCING, executors=3, shards=6) -> World:
    world = World(executors=executors, shards=shards, policy=policy).run_until_settled()
    world.executors["e1"].working = set(world.keys_owned_by("e1"))
    return world.run_for(seconds=3)


def is_drain_finished(world: World) -> bool:
    return all(drain.finished_ms is not None for drain in world.namespace.drains.values())


def test_balancing_moves_only_the_shards_without_work_and_explains_the_others():
    world = world_with_work_on_e1(fast_balancing_policy(), executors=1, shards=8)
    world.executors["e1"].working.remove("3")
    world.run_for(seconds=3).add_executor("e2")
    world.run_for(seconds=60)
    assert [move.key for move in world.started_handoffs()] == ["3"]
    assert "running work" in reason_for_staying(world, "0")
    assert "running work" in hold_messages(world)["busy"]
    world.executors["e1"].working.clear()
    world.run_until(lambda w: w.shard_count_gap == 0, within_s=60)


@pytest.mark.parametrize("warmup", [False, True])
def test_a_balancing_move_that_waits_is_withdrawn_and_not_repeated_at_once(warmup):
    policy = fast_balancing_policy(Policy(handoff=HandoffPolicy(warmup=warmup)))
    world = world_with_work_on_e1(policy, executors=1, shards=4)
    world.executors["e1"].reports_busy = False
    epochs = world.epochs
    world.run_for(seconds=3).add_executor("e2")
    world.run_until(lambda w: bool(w.leader_commands(commands.AbortHandoffs)), within_s=60)
    world.run_for(seconds=WITHDRAWN_HOLD_S - 1)
    assert sorted(move.key for move in world.started_handoffs()) == ["0", "1", "2", "3"]
    assert world.is_settled()
    assert world.executors["e1"].running == world.epochs
    assert all(world.epochs[key] > epoch for key, epoch in epochs.items())
    soft = world.soft_state
    assert (soft.failures, soft.balancer.cooldown_until) == ({}, {})
    assert not any(soft.exclusions.rows.values())

    # The work ended just before the withdrawal, and its acknowledgement arrives late.
    world.apply_command(cmd.acknowledge("e1", released=epochs.items()))
    assert world.shard_counts == {"e1": 4, "e2": 0}
    world.executors["e1"].working.clear()
    world.run_until(lambda w: w.shard_count_gap == 0, within_s=30)


def test_a_new_leader_withdraws_the_balancing_move_of_the_previous_one():
    world = world_with_work_on_e1(fast_balancing_policy(), executors=1, shards=2)
    world.executors["e1"].reports_busy = False
    world.run_for(seconds=3).add_executor("e2")
    world.run_until(lambda w: bool(w.namespace.in_flight), within_s=60)
    (key,) = world.namespace.in_flight
    assert release_cause(world.namespace.shards[key]) == "balance"
    world.elect_leader()
    world.run_until(lambda w: key not in w.namespace.in_flight, within_s=4)
    assert world.owners[key] == "e1"


def test_the_move_of_a_busy_shard_is_withdrawn_even_if_its_owner_has_not_seen_it():
    state = state_with(executors=2, shards=2)
    namespace, soft = namespace_of(state), new_soft_state(state)
    move = HandoffStart("0", epoch_of(state, "0"), "e2", Cause.BALANCE)
    apply_ok(state, commands.StartHandoffs(namespace=cmd.NS, moves=(move,)))
    soft.track_handoffs(namespace, NOW)
    record_heartbeat(namespace, soft, build_heartbeat(busy=("0",)))
    (command,) = plan_deadlines(namespace, soft, NOW + 100, AT_MS)  # instead of marking it overdue
    assert isinstance(command, commands.AbortHandoffs)
    assert command.why == "balancing never interrupts running work"


def test_a_drain_waits_through_elections_without_using_its_limit_or_looking_stuck():
    # After an election, the first heartbeat can arrive later than this release timeout.
    policy = replace(NO_BALANCING, drain_in_flight=2, handoff=HandoffPolicy(release_timeout_s=5.0))
    world = world_with_work_on_e1(policy, executors=2, shards=20)
    e1 = world.executors["e1"]
    e1.working.remove(max(e1.working))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=130)
    assert set(world.keys_owned_by("e1")) == set(world.namespace.in_flight) == e1.working
    assert "once its running work has ended" in reason_for_staying(world, min(e1.working))
    assert world.soft_state.stats.oldest_handoff_s(world.now) < 2
    free = free_handoffs(world.namespace, world.soft_state, 0, world.now)
    assert free == policy.balancer.max_in_flight
    assert [executor.in_flight for executor in world.fleet_totals().executors] == [0, 0]

    world.elect_leader()
    e1.next_heartbeat_at = world.now + 7
    world.run_for(seconds=30)
    assert not world.leader_commands(commands.MarkOverdue)
    assert not world.leader_commands(commands.AbortHandoffs)

    e1.work_left_s = 0.0  # a wait beyond the executor's own limit is stuck
    world.run_for(seconds=30)
    assert world.soft_state.stats.oldest_handoff_s(world.now) > 25
    e1.working.clear()
    world.run_until(is_drain_finished, within_s=1)


def apply_now(world, command):
    world.apply_command(replace(command, at_ms=world.wall_ms))


def on_host(world, command):
    host = world.namespace.executors[command.target].profile.host
    return replace(command, kind=TargetKind.HOST, target=host)


ACTIONS = {
    "drain": lambda world, _: world.apply_command(cmd.drain("e1")),
    "undrain": lambda world, _: apply_now(world, cmd.undrain("e1")),
    "drain_host": lambda world, _: world.apply_command(on_host(world, cmd.drain("e1"))),
    "undrain_host": lambda world, _: apply_now(world, on_host(world, cmd.undrain("e1"))),
    "drain_briefly": lambda world, _: apply_now(
        world, replace(cmd.drain("e1"), until_ms=world.wall_ms + 65_000)
    ),
    "wait": lambda *_: None,
    "pin": lambda world, key: world.apply_command(cmd.pin(key, "e2")),
    "pin_to_owner": lambda world, key: world.apply_command(cmd.pin(key, "e1")),
    "unpin": lambda world, key: world.apply_command(cmd.unpin(key)),
    "move": lambda world, key: world.apply_command(cmd.move_shard(key, "e2")),
    "cordon_target": lambda world, _: world.apply_command(cmd.cordon("e2")),
    "crash_target": lambda world, _: world.crash("e2"),
    "lower_ceiling": lambda world, _: setattr(world.executors["e1"], "max_shards", 1),
    "raise_ceiling": lambda world, _: setattr(world.executors["e1"], "max_shards", 5),
    "remove_ceiling": lambda world, _: setattr(world.executors["e1"], "max_shards", None),
}
"""What can happen to a shard of e1, which can move only to e2."""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("start", "change", "why"),
    [
        ("drain", "undrain", "its owner was undrained"),
        ("drain_host", "undrain_host", "its owner was undrained"),
        ("drain_briefly", "wait", "the drain expired"),
        ("drain", "pin_to_owner", "the shard was pinned to its owner"),
        ("drain", "cordon_target", "its target takes no shards"),
        ("drain", "crash_target", "the target is gone"),
        ("pin", "unpin", "the shard's pin was removed"),
        ("move", "pin_to_owner", "the shard was pinned to its owner"),
        ("move", "cordon_target", "its target takes no shards"),
        ("lower_ceiling", "raise_ceiling", "the move is not needed"),
        ("lower_ceiling", "remove_ceiling", "the move is not needed"),
    ],
)
def test_a_required_move_is_withdrawn_when_it_loses_its_reason_or_its_target(start, change, why):
    world = world_with_work_on_e1(executors=2, shards=4)
    key = world.keys_owned_by("e1")[0]
    ACTIONS[start](world, key)
    world.run_for(seconds=60)
    shard = world.namespace.shards[key]
    assert (shard.state, release_cause(shard)) == (ShardState.RELEASING, None)
    assert not world.leader_commands(commands.AbortHandoffs)
    ACTIONS[change](world, key)
    world.run_for(seconds=15)
    assert key not in world.namespace.in_flight
    assert world.executors["e1"].running[key] == world.epochs[key] > shard.epoch
    (event,) = (e for e in world.namespace.events if (e.kind, e.shard) == ("handoff_aborted", key))
    assert event.detail.startswith(why)


def test_a_drain_chooses_another_target_for_a_waiting_move_whose_target_closes():
    world = world_with_work_on_e1()
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=5).apply_command(cmd.drain("e2"))
    world.run_for(seconds=5)
    assert world.executor_status("e2") == "drained"
    assert {shard.target for shard in world.namespace.outgoing("e1")} == {"e3"}


def test_no_move_is_withdrawn_from_a_leaving_owner():
    world = world_with_work_on_e1()
    world.apply_command(cmd.drain("e1"))
    optional = (
        world.run_for(seconds=5).namespace.outgoing("e1")[0].replace(next_cause=Cause.BALANCE)
    )
    assert why_withdraw(world.namespace, optional)
    apply_ok(world.state, cmd.announce_leaving("e1"))
    assert not why_withdraw(world.namespace, optional)


def test_parking_ends_the_wait_of_a_move():
    world = world_with_work_on_e1()
    key = world.keys_owned_by("e1")[0]
    assert release_cause(world.namespace.shards[key]) is None
    ACTIONS["move"](world, key)
    world.run_for(seconds=5).apply_command(cmd.park(key))
    assert release_cause(world.namespace.shards[key]) == "end"
    assert world.soft_state.work.waiting_moves(world.namespace) == []


def test_a_drain_finishes_only_after_a_later_report_of_no_other_work():
    world = World(executors=2, shards=2, policy=NO_BALANCING)
    e1 = world.executors["e1"]
    e1.other_work = 0
    world.run_until_settled()
    e1.other_work = 1  # a request has begun since the last heartbeat
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=20)
    world.elect_leader()
    world.run_for(seconds=20)
    assert world.keys_owned_by("e1") == []
    assert not is_drain_finished(world)
    e1.other_work = 0
    world.run_until(is_drain_finished, within_s=4)


def test_a_drain_does_not_wait_for_the_other_work_of_a_lost_executor():
    world = World(executors=3, shards=3, policy=NO_BALANCING)
    world.executors["e1"].other_work = 1
    world.run_until_settled().apply_command(cmd.drain("e1"))
    world.run_for(seconds=5).crash("e1")
    world.run_until(is_drain_finished, within_s=15)
