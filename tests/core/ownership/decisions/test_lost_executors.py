"""Shards move only once the lease of a crashed, partitioned or restarted executor has expired.

The lease (`LEASE_S`) is 10 s, and expires at the leader 1 % later (`LEASE_EXPIRY_S`). Heartbeats
are 2 s apart. `namespace.executors` holds the executors that are registered. An executor's
`close_cause` is why the leader refused its heartbeat.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    CloseCause,
    NamespaceKind,
    TargetKind,
)
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import (
    LEASE_EXPIRY_S,
    LEASE_S,
    NO_BALANCING,
    TICK_S,
    World,
    fast_balancing_policy,
)

WITH_WARMUP = fast_balancing_policy(Policy(handoff=HandoffPolicy(warmup=True)))
"""The target of a handoff prepares the shard before its owner stops it."""


# Losses.


def test_a_crash_reassigns_only_its_own_shards_within_a_lease() -> None:
    world = World(executors=4, shards=40, policy=NO_BALANCING).run_until_settled()
    before = world.owners
    world.crash("e2")
    took_s = world.run_until(lambda w: "e2" not in w.owners.values(), within_s=20)
    assert took_s <= LEASE_EXPIRY_S + 2 * TICK_S
    world.run_until_settled(within_s=1)
    after = world.owners
    assert {key for key in after if after[key] != before[key]} == {
        key for key, owner in before.items() if owner == "e2"
    }
    assert world.shard_count_gap <= 1


def test_a_loss_and_its_reassignment_are_one_command() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING).run_until_settled()
    world.crash("e2")
    since = world.now
    world.run_for(seconds=15)
    assert None not in world.new_owners_since(since)
    assert len(world.leader_commands(commands.CloseIncarnation, since)) == 1
    assert world.leader_commands(commands.AssignShards, since) == []


def test_a_partitioned_executor_stops_in_time_and_rejoins_empty() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.partition("e1")
    world.run_for(seconds=30)
    assert "e1" not in world.owners.values()
    assert world.executors["e1"].running == {}
    world.heal_partition("e1")
    world.run_for(seconds=60)
    assert world.executors["e1"].close_cause == CloseCause.EXPIRED
    assert world.shard_counts["e1"] == 4


def test_shards_wait_for_a_new_executor_when_all_are_lost() -> None:
    world = World(executors=2, shards=6, policy=NO_BALANCING).run_until_settled()
    for executor in world.executors.values():
        executor.is_alive = False
    world.run_for(seconds=20)
    assert world.namespace.executors == {}
    assert set(world.owners.values()) == {None}
    world.add_executor("e9")
    world.run_until_settled(within_s=10)
    assert set(world.owners.values()) == {"e9"}


def test_a_silent_executor_that_responds_again_in_time_loses_nothing() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    before = world.owners
    world.partition("e1")
    world.run_for(LEASE_S - 3)
    world.heal_partition("e1")
    world.run_for(seconds=20)
    assert world.owners == before


def test_a_leader_stall_expires_no_executor() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    before, epochs = world.owners, world.epochs

    world.now += 12.0  # nothing runs for longer than a lease
    assert world.controller is not None
    world.controller.record_stall(12.0)
    # The leader steps before any heartbeat arrives, so only the recorded stall saves the leases.
    for executor in world.executors.values():
        executor.next_heartbeat_at = world.now + 1.5
    world.run_for(seconds=30)
    assert world.owners == before
    assert world.epochs == epochs


# Leader changes.


def test_a_new_leader_gives_everyone_a_full_lease_before_it_expires_anyone() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING).run_until_settled()
    world.crash("e1")
    world.run_for(seconds=8)
    world.elect_leader()
    took_s = world.run_until(lambda w: "e1" not in w.owners.values(), within_s=20)
    assert took_s >= LEASE_EXPIRY_S - TICK_S


def test_a_leader_change_shorter_than_half_a_lease_costs_no_executor_a_shard() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=20)
    before, epochs = world.owners, world.epochs
    world.lose_leader()
    world.run_for(seconds=4)
    world.elect_leader()
    world.run_for(seconds=60)
    assert world.owners == before
    assert world.epochs == epochs


@pytest.mark.parametrize("policy", [NO_BALANCING, WITH_WARMUP], ids=["cold", "warm"])
def test_a_drain_completes_after_a_leader_change_at_any_moment(
    policy: Policy,
) -> None:
    for after_ticks in range(6):
        world = World(executors=3, shards=12, policy=policy).run_until_settled()
        world.run_for(seconds=1)
        world.apply_command(cmd.drain("e1"))
        world.run_for(after_ticks * TICK_S)
        world.lose_leader()
        world.run_for(seconds=1)
        world.elect_leader()
        world.run_until(
            lambda w: w.executor_status("e1") == "drained" and w.is_settled(), within_s=5
        )
        # The drain's progress counts each of the four shards of e1 once.
        assert world.namespace.drains[TargetKind.EXECUTOR, "e1"].moved == 4


@pytest.mark.parametrize("policy", [NO_BALANCING, WITH_WARMUP], ids=["cold", "warm"])
def test_a_leader_change_during_a_restart_and_a_loss_leaves_nothing_stuck(
    policy: Policy,
) -> None:
    # The election happens at ten moments, from before the old leases expire until after.
    for after_ticks in range(0, 130, 13):
        world = World(executors=3, shards=9, policy=policy).run_until_settled()
        world.apply_command(cmd.drain("e3"))
        world.run_for(TICK_S)
        world.executors["e1"].restart()
        world.crash("e2")
        world.run_for(after_ticks * TICK_S)
        world.elect_leader()
        world.run_until_settled(within_s=2 * LEASE_EXPIRY_S + 5)
        assert set(world.owners.values()) == {"e1"}


# A shorter lease.


def test_shortening_the_lease_does_not_cut_outstanding_leases() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.run_for(seconds=2)
    world.partition("e1")
    shorter = Policy(lease_ttl_s=2, heartbeat_interval_s=0.5, balancer=NO_BALANCING.balancer)
    world.apply_command(cmd.set_policy(shorter))
    world.elect_leader()
    # Every tick checks that no second executor runs a shard while e1's lease is valid.
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=20)
    assert took_s >= LEASE_EXPIRY_S - TICK_S
    world.run_until(lambda w: w.namespace.info.lease_bound_s == 2, within_s=20)


def test_a_shorter_lease_applies_once_the_longer_ones_expire() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    shorter = Policy(lease_ttl_s=2, heartbeat_interval_s=0.5, balancer=NO_BALANCING.balancer)
    world.apply_command(cmd.set_policy(shorter))
    took_s = world.run_until(lambda w: w.namespace.info.lease_bound_s == 2, within_s=20)
    assert took_s == pytest.approx(LEASE_EXPIRY_S, abs=0.3)
    assert len(world.leader_commands(commands.SettleLease)) == 1
    world.crash("e1")
    # The new lease, plus a few ticks.
    assert world.run_until(lambda w: "e1" not in w.owners.values(), within_s=5) <= 2.3


def test_after_two_lease_changes_the_lease_bound_falls_one_old_lease_after_the_second() -> None:
    world = World(executors=1, shards=1, policy=NO_BALANCING).run_until_settled()
    for ttl_s in (6.0, 4.0):
        world.apply_command(
            cmd.set_policy(Policy(lease_ttl_s=ttl_s, balancer=NO_BALANCING.balancer))
        )
        world.run_for(LEASE_EXPIRY_S - 1)
    assert world.namespace.info.lease_bound_s == LEASE_S
    world.run_for(seconds=3)
    assert world.namespace.info.lease_bound_s == 4.0


# Restarts.


def test_a_restart_moves_nothing_and_waits_for_the_lease_of_the_former_process() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=20)
    before = world.owners
    owned = [key for key, owner in before.items() if owner == "e1"]
    since = world.now
    world.executors["e1"].restart()
    took_s = world.run_until(World.is_settled, within_s=20)
    # The last heartbeat was up to 2 s before the restart.
    assert LEASE_EXPIRY_S - 3 <= took_s <= LEASE_EXPIRY_S + 1
    assert world.owners == before
    assert world.shards_moved_since(since) == []
    assert {world.namespace.shards[key].cause for key in owned} == {Cause.RESTART}


def test_a_restarted_process_that_proves_the_former_one_dead_gets_its_shards_at_once() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    before = world.owners
    world.executors["e1"].restart(is_proven_dead=True)
    assert world.run_until(World.is_settled, within_s=20) <= 3 * TICK_S
    assert world.owners == before


def test_two_processes_with_one_name_never_overlap_and_the_older_is_closed() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    older = world.executors["e1"]
    older.is_partitioned = True
    twin = world.add_executor("twin")
    twin.name, twin.incarnation_number = "e1", 2  # a second incarnation of e1
    world.run_for(seconds=20)
    older.is_partitioned = False
    older.next_heartbeat_at = world.now
    world.run_for(seconds=1)
    assert older.close_cause == CloseCause.SUPERSEDED
    assert not older.is_alive
    assert len(twin.running) == 2


def test_shards_move_if_a_restarted_process_dies_while_it_waits_for_the_former_lease() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].restart()
    world.run_for(seconds=1)
    world.crash("e1")
    took_s = world.run_until(World.is_settled, within_s=30)
    assert set(world.owners.values()) == {"e2"}
    assert took_s <= LEASE_EXPIRY_S + 1


def test_an_evicted_executors_shards_move_when_its_lease_expires() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    # Block renewals first, as the leader does for an eviction.
    world.soft_state.leases.close("e1", "e1-1")
    world.apply_command(cmd.evict("e1"))
    took_s = world.run_until(lambda w: set(w.owners.values()) == {"e2"}, within_s=20)
    assert took_s >= LEASE_EXPIRY_S - 3  # the last heartbeat was up to 2 s before the eviction
    assert world.executors["e1"].close_cause == CloseCause.EVICTED
    closed = world.leader_commands(commands.CloseIncarnation)[-1]
    assert closed.cause is CloseCause.EVICTED


def test_a_recreated_namespace_waits_for_the_previous_leases() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    world.partition("e1")
    world.apply_command(commands.DeleteNamespace(namespace=NS, force=True))
    world.apply_command(
        cmd.create_namespace(NamespaceKind.FIXED, shard_count=4, policy=NO_BALANCING)
    )
    world.run_for(seconds=9)
    # The partitioned e1 may still run its old shard, so no other executor may start it yet.
    assert world.executors_running("0") in ([], ["e1"])
    world.run_until_settled(within_s=20)
    assert set(world.owners.values()) == {"e2"}
