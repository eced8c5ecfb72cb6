"""What the controller does about shards whose stop or warm-up hangs, or whose start fails.

A shard is *overdue* once its stop has exceeded `release_timeout_s`. The leader then no longer
renews that shard's lease, and moves it when the lease has expired (`LEASE_EXPIRY_S`). With the
policy's `warmup`, the target of a handoff prepares the shard before its owner stops it.
`namespace.in_flight` holds the shards with an open handoff.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.
"""

from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from tests.core import command_builders as cmd
from tests.core.controller_world import (
    LEASE_EXPIRY_S,
    NO_BALANCING,
    TICK_S,
    World,
    fast_balancing_policy,
)

RELEASE_TIMEOUT_S = 4
SHORT_TIMEOUT = replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=RELEASE_TIMEOUT_S))
WARMUP_AND_SHORT_TIMEOUT = replace(
    SHORT_TIMEOUT, handoff=replace(SHORT_TIMEOUT.handoff, warmup=True)
)


def test_a_shard_whose_stop_hangs_moves_one_lease_after_the_timeout_and_its_owner_stays() -> None:
    world = World(executors=2, shards=4, policy=SHORT_TIMEOUT).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.drain("e1"))
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=30)
    earliest_s = RELEASE_TIMEOUT_S + LEASE_EXPIRY_S
    assert earliest_s <= took_s <= earliest_s + 1
    assert world.executor_status("e1") == "drained"
    assert world.executors["e1"].close_cause == ""  # its incarnation was never closed


def test_a_hung_stop_ends_one_lease_after_a_leader_change() -> None:
    world = World(executors=2, shards=4, policy=SHORT_TIMEOUT).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=8)  # past the release timeout, but within the lease that follows
    assert world.namespace.shards[key].overdue
    world.elect_leader()
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=30)
    assert took_s == pytest.approx(LEASE_EXPIRY_S, abs=0.3)


def test_a_hung_warm_up_is_aborted_and_the_owner_keeps_serving() -> None:
    world = World(executors=2, shards=2, policy=WARMUP_AND_SHORT_TIMEOUT).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    epoch = world.namespace.shards[key].epoch
    world.executors["e2"].hangs_preparing = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_for(seconds=6)  # past the timeout, which also limits a warm-up
    assert world.executors_running(key) == ["e1"]
    assert world.namespace.shards[key].epoch == epoch
    assert not world.namespace.in_flight


def test_an_executor_where_a_warm_up_hung_is_the_last_choice() -> None:
    world = World(executors=3, shards=3, policy=WARMUP_AND_SHORT_TIMEOUT).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e2"].hangs_preparing = {key}
    world.apply_command(cmd.cordon("e3"))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=2)
    assert world.namespace.shards[key].target == "e2"
    world.apply_command(cmd.uncordon("e3"))
    world.run_for(seconds=10)
    assert world.executors_running(key) == ["e3"]
    targets = [move.target for move in world.started_handoffs() if move.key == key]
    assert targets == ["e2", "e3"]


def test_a_warm_up_and_the_stop_after_it_have_a_deadline_each() -> None:
    world = World(executors=2, shards=2, policy=WARMUP_AND_SHORT_TIMEOUT).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.executors["e2"].hangs_preparing = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_for(seconds=3)
    world.executors["e2"].hangs_preparing = set()
    world.run_for(seconds=3)
    # The handoff has taken 6 s, but the stop only 3 s of its timeout of 4 s.
    assert world.leader_commands(commands.MarkOverdue) == []
    world.run_for(seconds=1.5)
    assert len(world.leader_commands(commands.MarkOverdue)) == 1


def test_a_warm_up_on_an_ineligible_target_is_aborted_at_once() -> None:
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=True)), mode=BalancerMode.OFF
    )
    world = World(executors=2, shards=2, policy=policy).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e2"].hangs_preparing = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_for(seconds=1)
    world.apply_command(cmd.cordon("e2"))
    world.run_for(TICK_S)
    assert not world.namespace.in_flight


def assignment_times(world: World, key: str) -> list[float]:
    return [change.at for change in world.owner_changes if change.key == key and change.owner]


def test_a_shard_that_fails_to_start_is_tried_on_every_other_executor() -> None:
    world = World(executors=4, shards=8, policy=NO_BALANCING)
    for name in ("e1", "e2", "e3"):
        world.executors[name].fails_to_start = {"0"}
    world.run_until_settled(within_s=10)
    assert world.owners["0"] == "e4"
    tried = [change.owner for change in world.owner_changes if change.key == "0" and change.owner]
    assert tried == ["e1", "e2", "e3", "e4"]


@pytest.mark.parametrize("executors", [1, 3])
def test_a_shard_that_no_executor_can_start_backs_off_and_moves_nothing_else(
    executors: int,
) -> None:
    never_parks = replace(NO_BALANCING, poison_threshold=None)
    world = World(executors=executors, shards=6, policy=never_parks)
    for executor in world.executors.values():
        executor.fails_to_start = {"0"}
    world.run_for(seconds=10)
    since = world.now
    other_owners = {key: owner for key, owner in world.owners.items() if key != "0"}
    world.run_for(seconds=100)
    starts = [at for at in assignment_times(world, "0") if at > since]
    # The delay doubles up to 25 s.
    assert [round(later - at) for at, later in pairwise(starts)] == [10, 20, 25, 25]
    assert other_owners == {key: owner for key, owner in world.owners.items() if key != "0"}
    for executor in world.executors.values():
        executor.fails_to_start = set()
    world.run_until_settled(within_s=31)  # the next attempt comes within the longest delay


def test_a_pinned_shard_that_cannot_be_started_backs_off_too() -> None:
    world = World(executors=3, shards=6, policy=NO_BALANCING).run_until_settled()
    world.apply_command(cmd.pin("0", "e3"))
    world.executors["e3"].fails_to_start = {"0"}
    world.run_for(seconds=30)
    assert len(world.leader_commands(commands.AssignShards)) <= 8  # not in every step
    world.executors["e3"].fails_to_start = set()
    world.run_until_settled(within_s=10)
    assert world.owners["0"] == "e3"


def test_a_failed_start_is_forgotten_after_a_while() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING)
    world.executors["e1"].fails_to_start = {"0"}
    world.run_until_settled(within_s=10)
    assert world.owners["0"] == "e2"
    soft = world.soft_state
    assert len(soft.failures) == 1
    world.run_for(seconds=140)  # failures are kept for 120 s after the shard has worked for 10 s
    assert len(soft.failures) == 0


def test_a_drain_uses_an_executor_with_a_failed_start_as_a_last_resort() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING)
    world.executors["e1"].fails_to_start = {"0"}
    world.run_until_settled(within_s=10)
    world.executors["e1"].fails_to_start = set()
    world.apply_command(cmd.drain("e2"))
    world.run_until(lambda w: w.executor_status("e2") == "drained", within_s=5)
