"""Placement, failover, drains and restarts with simulated executors.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. `run_until_settled` runs until every shard runs on its
owner, and fails at its time limit. `run_until` does the same for any condition, and returns the
elapsed time. The lease is 10 s, and heartbeats are 2 s apart. `lease_bound_s` is the longest lease
that any executor may still hold. In a *warm* handoff, the target prepares the shard (its *warm-up*)
before the owner stops it. A shard is *overdue* once its stop has exceeded `release_timeout_s`.

Executors are named e1, e2 and so on, and shards "0", "1" and so on.

- Faults of a member: `is_alive = False` crashes it, and `is_partitioned` partitions it from the
leader. `hangs_stopping` names shards whose stop or warm-up never ends, and `fails_to_start` those
that it cannot start. - `owners` is each shard's assigned executor, `counts` the number of shards
per executor, and `runs(key)` the executors that actually run a shard. - `moved(since)` lists the
shards that changed owner, and `new_owners(since)` their new owners, where None means that a shard
was unassigned. `sent(kind)` lists the leader's commands.
"""

from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core import commands
from coordinator.core.controller.placement import chunk_placements
from coordinator.core.controller.required_moves import HOLDS_MAX
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, InitialPlacement, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    CloseCause,
    ExecutorStatus,
    NamespaceKind,
    Placement,
    TargetKind,
)
from coordinator.core.planner import hash_place
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import TICK_S, World, fast_balancing_policy

NO_BALANCING = fast_balancing_policy(mode=BalancerMode.OFF)
LEASE_S = Policy().lease_ttl_s
LEASE_EXPIRY_S = LEASE_S * 1.01  # the leader allows 1 % for clock error
WITH_WARMUP = fast_balancing_policy(Policy(handoff=HandoffPolicy(warmup=True)))


def counts_differ_by_at_most(world: World, difference: int) -> bool:
    return max(world.shard_counts.values()) - min(world.shard_counts.values()) <= difference


# The first placement.


def test_a_fresh_namespace_is_placed_evenly_after_the_initial_hold() -> None:
    """The initial hold delays the first placement until no executor has joined for a while."""
    world = World(executors=2, shards=9)
    took_s = world.run_until(World.is_settled, within_s=10)
    assert took_s == pytest.approx(Policy().initial_hold_s, abs=0.5)
    assert counts_differ_by_at_most(world, 1)


def test_executors_that_come_during_the_initial_hold_get_their_share_and_prolong_it() -> None:
    world = World(executors=1, shards=12)
    world.run_for(seconds=4)
    world.add_executor("e2")
    world.run_for(seconds=4)
    assert set(world.owners.values()) == {None}
    world.add_executor("e3")
    world.run_until_settled()
    assert world.shard_counts == {"e1": 4, "e2": 4, "e3": 4}
    assert world.leader_commands(commands.StartHandoffs) == []


@pytest.mark.parametrize("leaves_gracefully", [False, True])
def test_a_restart_loop_cannot_prolong_the_initial_hold(leaves_gracefully):
    """Each join restarts the hold, but it lasts at most HOLDS_MAX times `initial_hold_s`."""
    world = World(executors=3, shards=12, policy=NO_BALANCING)
    crashing = world.add_executor("e4")
    hold_s, started_at = NO_BALANCING.initial_hold_s, world.now
    while not world.namespace.has_owners:
        world.run_for(hold_s - 2)
        assert world.now - started_at < (HOLDS_MAX + 1) * hold_s
        if leaves_gracefully:
            world.stop_and_leave("e4")
            crashing.start_again()
        else:
            crashing.restart(is_proven_dead=True)
    assert world.now - started_at > (HOLDS_MAX - 1) * hold_s


def test_hash_placement_depends_only_on_the_key() -> None:
    policy = Policy(initial_placement=InitialPlacement.HASH, balancer=NO_BALANCING.balancer)
    world = World(executors=3, shards=30, policy=policy).run_until_settled()
    assert world.owners == hash_place(world.owners, ("e3", "e1", "e2"))


def test_without_executors_nothing_is_written() -> None:
    world = World(executors=0, shards=4)
    world.run_for(seconds=30)
    assert world.command_log == []
    assert world.steps < 40  # about one step per second


# Steady state.


def test_an_idle_leader_writes_only_load_checkpoints_and_steps_a_few_times_a_second() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=30)
    steps, revision, command_count = world.steps, world.namespace.revision, len(world.command_log)
    world.run_for(seconds=60)
    checkpoints = len(world.leader_commands(commands.RecordLoads))  # one load checkpoint per minute
    assert checkpoints <= 1
    assert (world.namespace.revision, len(world.command_log)) == (
        revision,
        command_count + checkpoints,
    )
    assert world.steps - steps <= 4 * 60


def test_a_balanced_fleet_is_unchanged_by_a_leader_change() -> None:
    world = World(
        executors=4,
        shards=40,
        policy=fast_balancing_policy(),
        load_of=lambda key: 1.0 + int(key) % 5,
    ).run_until_settled()
    world.run_for(seconds=60)
    owners = world.owners
    world.elect_leader()
    since = world.now
    world.run_for(seconds=60)
    assert world.owners == owners
    assert world.shards_moved_since(since) == []


def test_the_same_events_give_the_same_commands() -> None:
    def run_once() -> list[commands.Command]:
        world = World(
            executors=4, shards=40, policy=fast_balancing_policy(), load_of=lambda key: int(key) % 7
        ).run_until_settled()
        world.executors["e2"].is_alive = False
        world.run_for(seconds=40)
        return [command for _, command, _ in world.command_log]

    assert run_once() == run_once()


# Joins and balance.


def test_a_late_joiner_gets_a_fair_share_and_then_moves_stop() -> None:
    world = World(executors=3, shards=40, policy=fast_balancing_policy()).run_until_settled()
    joined_at = world.now
    world.add_executor("e4")
    world.run_for(seconds=120)
    assert world.new_owners_since(joined_at) == {"e4"}
    assert world.shard_counts["e4"] == pytest.approx(10, abs=1)
    since = world.now
    world.run_for(seconds=60)
    assert world.shards_moved_since(since) == []


def test_several_newcomers_get_a_fair_share_each() -> None:
    world = World(executors=2, shards=40, policy=fast_balancing_policy()).run_until_settled()
    for name in ("e3", "e4", "e5"):
        world.add_executor(name)
    world.run_for(seconds=120)
    assert counts_differ_by_at_most(world, 2)


def test_moves_for_balance_stay_within_the_budget() -> None:
    policy = fast_balancing_policy(move_budget_ratio=0.05, max_in_flight=2, budget_window_s=10.0)
    world = World(executors=2, shards=40, policy=policy).run_until_settled()
    world.add_executor("e3")
    since = world.now
    world.run_for(seconds=30)
    moves = [
        move
        for command in world.leader_commands(commands.StartHandoffs, since)
        for move in command.moves
    ]
    # A budget of 2 moves per 10 s: the first window and three more.
    assert 2 <= len(moves) <= 2 + 2 * 3
    assert {move.cause for move in moves} == {Cause.BALANCE}


def test_nothing_is_moved_for_balance_while_an_executor_is_silent() -> None:
    world = World(executors=3, shards=30, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=15)
    world.executors["e3"].is_partitioned = True
    world.run_for(seconds=5.5)  # silent after half a lease
    world.add_executor("e4")
    since = world.now
    world.run_for(seconds=4)
    assert world.leader_commands(commands.StartHandoffs, since) == []


# Losses.


def test_a_crash_reassigns_only_its_own_shards_within_a_lease() -> None:
    world = World(executors=4, shards=40, policy=NO_BALANCING).run_until_settled()
    before = world.owners
    world.executors["e2"].is_alive = False
    took_s = world.run_until(lambda w: "e2" not in w.owners.values(), within_s=20)
    assert took_s <= LEASE_EXPIRY_S + 2 * TICK_S
    world.run_until_settled(within_s=1)
    after = world.owners
    assert {key for key in after if after[key] != before[key]} == {
        key for key, owner in before.items() if owner == "e2"
    }
    assert counts_differ_by_at_most(world, 1)


def test_a_loss_and_its_reassignment_are_one_command() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING).run_until_settled()
    world.executors["e2"].is_alive = False
    since = world.now
    world.run_for(seconds=15)
    assert None not in world.new_owners_since(since)
    assert len(world.leader_commands(commands.CloseIncarnation, since)) == 1
    assert world.leader_commands(commands.AssignShards, since) == []


def test_a_partitioned_executor_stops_in_time_and_rejoins_empty() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.executors["e1"].is_partitioned = True
    world.run_for(seconds=30)
    assert "e1" not in world.owners.values()
    assert world.executors["e1"].running == {}
    world.executors["e1"].is_partitioned = False
    world.run_for(seconds=60)
    assert world.executors["e1"].close_cause == CloseCause.EXPIRED
    assert world.shard_counts["e1"] == 4


def test_shards_wait_for_a_new_executor_when_all_are_lost() -> None:
    world = World(executors=2, shards=6, policy=NO_BALANCING).run_until_settled()
    for member in world.executors.values():
        member.is_alive = False
    world.run_for(seconds=20)
    assert world.namespace.executors == {}
    assert set(world.owners.values()) == {None}
    world.add_executor("e9")
    world.run_until_settled(within_s=10)
    assert set(world.owners.values()) == {"e9"}


def test_a_silent_executor_that_responds_again_in_time_loses_nothing() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    before = world.owners
    world.executors["e1"].is_partitioned = True
    world.run_for(LEASE_S - 3)
    world.executors["e1"].is_partitioned = False
    world.run_for(seconds=20)
    assert world.owners == before


def test_a_leader_stall_expires_no_executor() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    before, epochs = world.owners, {k: s.epoch for k, s in world.namespace.shards.items()}
    controller = world.controller
    world.lose_leader()
    world.now += 12.0  # the same leader resumes after a pause longer than a lease
    world.controller = controller
    assert controller is not None
    controller.record_stall(12.0)
    for member in world.executors.values():
        member.next_heartbeat_at = world.now + 1.5
    world.run_for(seconds=30)
    assert world.owners == before
    assert {k: s.epoch for k, s in world.namespace.shards.items()} == epochs


# Leader changes.


def test_a_new_leader_gives_everyone_a_full_lease_before_it_expires_anyone() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].is_alive = False
    world.run_for(seconds=8)
    world.elect_leader()
    took_s = world.run_until(lambda w: "e1" not in w.owners.values(), within_s=20)
    assert took_s >= LEASE_EXPIRY_S - TICK_S


def test_a_leader_change_shorter_than_half_a_lease_costs_no_executor_a_shard() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=20)
    before, epochs = world.owners, {k: s.epoch for k, s in world.namespace.shards.items()}
    world.lose_leader()
    world.run_for(seconds=4)
    world.elect_leader()
    world.run_for(seconds=60)
    assert world.owners == before
    assert {k: s.epoch for k, s in world.namespace.shards.items()} == epochs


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
        # Each of the four shards of e1 was counted once.
        assert world.namespace.drains[TargetKind.EXECUTOR, "e1"].moved == 4


@pytest.mark.parametrize("policy", [NO_BALANCING, WITH_WARMUP], ids=["cold", "warm"])
def test_a_leader_change_during_a_restart_and_a_loss_leaves_nothing_stuck(
    policy: Policy,
) -> None:
    for after_ticks in range(0, 130, 13):
        world = World(executors=3, shards=9, policy=policy).run_until_settled()
        world.apply_command(cmd.drain("e3"))
        world.run_for(TICK_S)
        world.executors["e1"].restart()
        world.executors["e2"].is_alive = False
        world.run_for(after_ticks * TICK_S)
        world.elect_leader()
        world.run_until_settled(within_s=2 * LEASE_EXPIRY_S + 5)
        assert set(world.owners.values()) == {"e1"}


# A shorter lease.


def test_shortening_the_lease_does_not_cut_outstanding_leases() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.run_for(seconds=2)
    world.executors["e1"].is_partitioned = True
    shorter = Policy(lease_ttl_s=2, heartbeat_interval_s=0.5, balancer=NO_BALANCING.balancer)
    world.apply_command(commands.SetPolicy(namespace=NS, policy=shorter))
    world.elect_leader()
    # Every tick checks that no second executor runs a shard while e1's lease is valid.
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=20)
    assert took_s >= LEASE_EXPIRY_S - TICK_S
    world.run_until(lambda w: w.namespace.info.lease_bound_s == 2, within_s=20)


def test_a_shorter_lease_applies_once_the_longer_ones_expire() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    shorter = Policy(lease_ttl_s=2, heartbeat_interval_s=0.5, balancer=NO_BALANCING.balancer)
    world.apply_command(commands.SetPolicy(namespace=NS, policy=shorter))
    took_s = world.run_until(lambda w: w.namespace.info.lease_bound_s == 2, within_s=20)
    assert took_s == pytest.approx(LEASE_EXPIRY_S, abs=0.3)
    assert len(world.leader_commands(commands.SettleLease)) == 1
    world.executors["e1"].is_alive = False
    # The new lease, plus a few ticks.
    assert world.run_until(lambda w: "e1" not in w.owners.values(), within_s=5) <= 2.3


def test_after_two_lease_changes_the_lease_bound_falls_one_old_lease_after_the_second() -> None:
    world = World(executors=1, shards=1, policy=NO_BALANCING).run_until_settled()
    for ttl_s in (6.0, 4.0):
        world.apply_command(
            commands.SetPolicy(
                namespace=NS, policy=Policy(lease_ttl_s=ttl_s, balancer=NO_BALANCING.balancer)
            )
        )
        world.run_for(LEASE_EXPIRY_S - 1)
    assert world.namespace.info.lease_bound_s == LEASE_S
    world.run_for(seconds=3)
    assert world.namespace.info.lease_bound_s == 4.0


# Drains, parks, pins.


@pytest.mark.parametrize("policy", [fast_balancing_policy(), WITH_WARMUP], ids=["cold", "warm"])
def test_a_drained_host_loses_all_its_shards_by_handoff_and_gets_none_until_it_is_undrained(
    policy: Policy,
) -> None:
    world = World(executors=3, shards=12, policy=policy)
    world.add_executor("e4", host="h-e3")
    world.run_until_settled()
    others = {k: owner for k, owner in world.owners.items() if owner in ("e1", "e2")}
    since = world.now
    world.apply_command(cmd.drain("h-e3", TargetKind.HOST))
    took_s = world.run_until(
        lambda w: w.executor_status("e3") == w.executor_status("e4") == "drained", within_s=10
    )
    assert took_s < 2
    assert others.items() <= world.owners.items()
    assert None not in world.new_owners_since(since)
    world.run_for(seconds=30)
    assert world.shard_counts["e3"] == world.shard_counts["e4"] == 0
    world.apply_command(cmd.undrain("h-e3", TargetKind.HOST))
    world.run_for(seconds=60)
    assert counts_differ_by_at_most(world, 2)


def test_a_drain_respects_its_handoff_limit() -> None:
    world = World(
        executors=2, shards=40, policy=Policy(drain_in_flight=3, balancer=NO_BALANCING.balancer)
    ).run_until_settled()
    world.apply_command(cmd.drain("e1"))
    for _ in range(150):
        world.tick()
        # A handoff counts until its shard has started on the target.
        assert len(world.namespace.in_flight) + len(world.soft_state.starts.keys()) <= 3
    assert world.executor_status("e1") == "drained"


def test_a_drain_of_the_last_executor_waits_without_commands() -> None:
    world = World(executors=1, shards=4, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=20)
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=1)
    steps = world.steps
    world.run_for(seconds=20)
    assert world.executor_status("e1") == "draining"
    assert set(world.owners.values()) == {"e1"}
    assert world.steps - steps <= 80  # no busy loop
    world.add_executor("e2")
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=5)


def test_a_leaving_executor_is_emptied() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].status = ExecutorStatus.LEAVING
    world.run_until(lambda w: set(w.owners.values()) == {"e2"}, within_s=5)
    causes = {shard.cause for shard in world.namespace.shards.values()}
    assert Cause.LEAVING in causes


def test_a_cordoned_executor_keeps_its_shards_and_gets_no_new_ones() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    world.apply_command(cmd.cordon("e1"))
    world.executors["e2"].is_alive = False
    world.run_for(seconds=20)
    assert world.shard_counts == {"e1": 4}
    assert None in world.owners.values()


def test_a_parked_shard_is_run_by_no_executor_until_it_is_unparked() -> None:
    world = World(executors=2, shards=4, policy=fast_balancing_policy()).run_until_settled()
    world.apply_command(cmd.park("0"))
    world.run_for(seconds=20)
    assert (world.owners["0"], world.executors_running("0")) == (None, [])
    world.apply_command(cmd.unpark("0"))
    world.run_for(seconds=1)
    assert world.executors_running("0") == [world.owners["0"]]


def test_a_pinned_shard_returns_to_its_executor_after_an_absence() -> None:
    world = World(executors=3, shards=6, policy=fast_balancing_policy()).run_until_settled()
    world.apply_command(cmd.pin("0", "e3"))
    world.run_for(seconds=2)
    assert world.owners["0"] == "e3"
    world.executors["e3"].is_partitioned = True
    world.run_for(seconds=15)
    assert world.owners["0"] in ("e1", "e2")
    world.executors["e3"].is_partitioned = False
    world.run_for(seconds=60)
    assert world.owners["0"] == "e3"


def test_a_shard_pinned_to_a_silent_executor_stays_in_place() -> None:
    world = World(executors=3, shards=6, policy=NO_BALANCING).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    # By load alone, another executor would be the better target.
    for key_of_e2 in list(world.namespace.owned("e2")):
        world.apply_command(commands.MoveShard(namespace=NS, key=key_of_e2, target="e1", at_ms=0))
    world.run_for(seconds=1)
    world.executors["e3"].is_partitioned = True
    world.run_for(seconds=6)
    world.apply_command(cmd.pin(key, "e3"))
    world.run_for(seconds=3)
    assert world.owners[key] == "e1"
    assert world.leader_commands(commands.StartHandoffs) == []


def test_a_pinned_shard_blocks_the_drain_of_its_executor() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.apply_command(cmd.pin(key, "e1"))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=5)
    assert list(world.namespace.owned("e1")) == [key]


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


def test_a_restart_after_a_proven_death_runs_again_at_once() -> None:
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


def test_shards_of_a_successor_that_dies_while_waiting_go_elsewhere() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].restart()
    world.run_for(seconds=1)
    world.executors["e1"].is_alive = False
    took_s = world.run_until(World.is_settled, within_s=30)
    assert set(world.owners.values()) == {"e2"}
    assert took_s <= LEASE_EXPIRY_S + 1


def test_an_evicted_executors_shards_move_when_its_lease_expires() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    assert world.controller is not None
    # Block renewals first, as the leader does for an eviction.
    world.soft_state.leases.close("e1", "e1-1")
    world.apply_command(cmd.evict("e1"))
    took_s = world.run_until(lambda w: set(w.owners.values()) == {"e2"}, within_s=20)
    assert took_s >= LEASE_EXPIRY_S - 3  # the last heartbeat was up to 2 s before the eviction
    assert world.executors["e1"].close_cause == CloseCause.EVICTED
    closed = world.leader_commands(commands.CloseIncarnation)[-1]
    assert closed.cause is CloseCause.EVICTED


# Hung and failing executors.


def test_a_shard_whose_stop_hangs_moves_one_lease_after_the_timeout_and_its_owner_stays() -> None:
    policy = Policy(handoff=HandoffPolicy(release_timeout_s=4), balancer=NO_BALANCING.balancer)
    world = World(executors=2, shards=4, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.drain("e1"))
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=30)
    # The release timeout, and then one lease.
    assert 4 + LEASE_EXPIRY_S <= took_s <= 4 + LEASE_EXPIRY_S + 1
    assert world.executor_status("e1") == "drained"
    assert world.executors["e1"].close_cause == ""  # its incarnation was never closed


def test_a_hung_stop_ends_one_lease_after_a_leader_change() -> None:
    policy = Policy(handoff=HandoffPolicy(release_timeout_s=4), balancer=NO_BALANCING.balancer)
    world = World(executors=2, shards=4, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=8)
    assert world.namespace.shards[key].overdue
    world.elect_leader()
    took_s = world.run_until(lambda w: w.owners[key] == "e2", within_s=30)
    assert took_s == pytest.approx(LEASE_EXPIRY_S, abs=0.3)


def test_a_hung_warm_up_is_aborted_and_the_owner_keeps_serving() -> None:
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=True, release_timeout_s=4)), mode=BalancerMode.OFF
    )
    world = World(executors=2, shards=2, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    epoch = world.namespace.shards[key].epoch
    world.executors["e2"].hangs_stopping = {key}
    world.apply_command(commands.MoveShard(namespace=NS, key=key, target="e2", at_ms=0))
    world.run_for(seconds=6)
    assert world.executors_running(key) == ["e1"]
    assert world.namespace.shards[key].epoch == epoch
    assert not world.namespace.in_flight


def test_an_executor_where_a_warm_up_hung_is_the_last_choice() -> None:
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=True, release_timeout_s=4)), mode=BalancerMode.OFF
    )
    world = World(executors=3, shards=3, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.executors["e2"].hangs_stopping = {key}
    world.apply_command(cmd.cordon("e3"))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=2)
    assert world.namespace.shards[key].target == "e2"
    world.apply_command(cmd.uncordon("e3"))
    world.run_for(seconds=10)
    assert world.executors_running(key) == ["e3"]
    targets = [
        m.target
        for sent in world.leader_commands(commands.StartHandoffs)
        for m in sent.moves
        if m.key == key
    ]
    assert targets == ["e2", "e3"]


def test_a_warm_up_and_the_stop_after_it_have_a_deadline_each() -> None:
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=True, release_timeout_s=4)), mode=BalancerMode.OFF
    )
    world = World(executors=2, shards=2, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    for name in ("e1", "e2"):
        world.executors[name].hangs_stopping = {key}
    world.apply_command(commands.MoveShard(namespace=NS, key=key, target="e2", at_ms=0))
    world.run_for(seconds=3)
    world.executors["e2"].hangs_stopping = set()
    world.run_for(seconds=3)
    assert (
        world.leader_commands(commands.MarkOverdue) == []
    )  # 6 s in total, but only 3 s of the stop
    world.run_for(seconds=1.5)
    assert len(world.leader_commands(commands.MarkOverdue)) == 1


def test_a_warm_up_on_an_ineligible_target_is_aborted_at_once() -> None:
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=True)), mode=BalancerMode.OFF
    )
    world = World(executors=2, shards=2, policy=policy).run_until_settled()
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.executors["e2"].hangs_stopping = {key}
    world.apply_command(commands.MoveShard(namespace=NS, key=key, target="e2", at_ms=0))
    world.run_for(seconds=1)
    world.apply_command(cmd.cordon("e2"))
    world.run_for(TICK_S)
    assert not world.namespace.in_flight


def test_a_shard_that_fails_to_start_is_tried_on_every_other_executor() -> None:
    world = World(executors=4, shards=8, policy=NO_BALANCING)
    for name in ("e1", "e2", "e3"):
        world.executors[name].fails_to_start = {"0"}
    world.run_until_settled(within_s=10)
    assert world.owners["0"] == "e4"
    # At most once per executor.
    assert len([key for _, key, owner in world.owner_changes if key == "0" and owner]) <= 4


@pytest.mark.parametrize("executors", [1, 3])
def test_a_shard_that_no_executor_can_start_backs_off_and_moves_nothing_else(
    executors: int,
) -> None:
    world = World(
        executors=executors, shards=6, policy=replace(NO_BALANCING, poison_threshold=None)
    )
    for member in world.executors.values():
        member.fails_to_start = {"0"}
    world.run_for(seconds=10)
    since, rest = world.now, {k: owner for k, owner in world.owners.items() if k != "0"}
    world.run_for(seconds=100)
    starts = [at for at, key, owner in world.owner_changes if key == "0" and owner and at > since]
    # The delay doubles up to 30 s.
    assert [round(later - at) for at, later in pairwise(starts)] == [10, 20, 30, 30]
    assert rest == {k: owner for k, owner in world.owners.items() if k != "0"}
    for member in world.executors.values():
        member.fails_to_start = set()
    world.run_until_settled(within_s=31)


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
    world.run_for(seconds=130)  # failures are kept for 120 s
    assert len(soft.failures) == 0


def test_a_drain_uses_an_executor_with_a_failed_start_as_a_last_resort() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING)
    world.executors["e1"].fails_to_start = {"0"}
    world.run_until_settled(within_s=10)
    world.executors["e1"].fails_to_start = set()
    world.apply_command(cmd.drain("e2"))
    world.run_until(lambda w: w.executor_status("e2") == "drained", within_s=5)


# Namespaces.


def test_a_recreated_namespace_waits_for_the_previous_leases() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].is_partitioned = True
    world.apply_command(commands.DeleteNamespace(namespace=NS, force=True))
    world.apply_command(
        cmd.create_namespace(NamespaceKind.FIXED, shard_count=4, policy=NO_BALANCING)
    )
    world.run_for(seconds=9)
    # The partitioned e1 may still run its old shard, so no other executor may start it yet.
    assert world.executors_running("0") in ([], ["e1"])
    world.run_until_settled(within_s=20)
    assert set(world.owners.values()) == {"e2"}


def test_a_pass_of_very_many_moves_goes_in_commands_of_bounded_size() -> None:
    policy = fast_balancing_policy(
        Policy(join_ramp_ratio=1.0),
        move_budget_ratio=1.0,
        max_in_flight=10_000,
        max_in_flight_per_executor=10_000,
    )
    world = World(executors=1, shards=0, policy=policy, kind=NamespaceKind.OPEN)
    world.apply_command(cmd.declare_shards(*(f"{number:0250}" for number in range(240))))
    world.run_until_settled()
    world.add_executor("e2")
    world.run_until(lambda w: bool(w.namespace.in_flight), within_s=60)
    starts = world.leader_commands(commands.StartHandoffs)
    moves = [Placement(move.key, move.target) for start in starts for move in start.moves]
    assert len(moves) > 100
    assert len(starts) == len(list(chunk_placements(moves))) > 1
