"""A reported exit ends a lease early, and everything else follows as after an expiry.

An executor that finds a sibling's process dead reports that to the leader. `World` runs the real
controller against simulated executors (`members`) in virtual time, and checks at every tick that no
shard runs twice. The lease is 10 s, so a failover within 0.3 s is due to the report.

`run` returns the world. A crash adds a *strike* to each shard of the executor, as evidence that the
shard may be the cause. A restarted executor's new incarnation is the *successor* of the old one.
"""

import pytest

from coordinator.core import commands
from coordinator.core.controller.membership import record_exit
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Incarnation
from tests.core.controller_world import WALL_MS, World, fast_balancing_policy

LEASE_S = Policy().lease_ttl_s


def settled_fleet(executors, shards=12):
    return (
        World(
            executors=executors, shards=shards, policy=fast_balancing_policy(mode=BalancerMode.OFF)
        )
        .run_until_settled()
        .run_for(seconds=3)
    )


def report_exit(world, name, incarnation=None):
    """Report the exit, and return whether that incarnation is still registered."""
    exited = Incarnation(name, incarnation or world.executors[name].incarnation)
    world.wake_at = world.now
    return record_exit(
        world.namespace, world.soft_state, exited, world.now, WALL_MS + int(world.now * 1000)
    )


def kill_and_report(world, *names):
    """Kill the executors, report their exits, and let the controller react."""
    for name in names:
        world.executors[name].crash(world.now)
    for name in names:
        assert report_exit(world, name)
    world.run_for(seconds=0.3)


def test_a_reported_executor_fails_over_at_once_and_counts_as_a_crash():
    world = settled_fleet(executors=2)
    keys = set(world.namespace.owned("e1"))
    kill_and_report(world, "e1")
    assert set(world.owners.values()) == {"e2"}
    assert set(world.namespace.strikes) == keys
    assert not report_exit(world, "e1")  # it is no longer registered


def test_executors_that_exit_together_get_no_shards_from_each_other():
    world = settled_fleet(executors=6)
    started_at = world.now
    kill_and_report(world, "e1", "e2")
    # Half a tick excludes the changes of owner from before the exits.
    assert world.new_owners_since(started_at + 0.05) <= {"e3", "e4", "e5", "e6"}
    assert not {"e1", "e2", None} & set(world.owners.values())


def test_a_report_about_another_incarnation_changes_nothing():
    world = settled_fleet(executors=2)
    before = world.owners
    assert not report_exit(world, "e1", "earlier")
    assert world.run_for(seconds=1).owners == before


def test_a_successor_gets_its_predecessors_shards_once_that_exit_is_reported():
    world = settled_fleet(executors=2)
    before, dead = world.owners, world.executors["e1"].incarnation
    world.executors["e1"].restart()
    assert world.run_for(seconds=1).namespace.executors["e1"].predecessor == dead
    assert report_exit(world, "e1", dead)
    # The report does not make the successor count as silent.
    assert not world.soft_state.leases.silent(LEASE_S, world.now)
    assert world.run_for(seconds=0.3).namespace.executors["e1"].predecessor is None
    assert world.owners == before


def test_an_election_forgets_a_report_and_a_repeated_one_takes_effect():
    world = settled_fleet(executors=2)
    world.executors["e1"].crash(world.now)
    assert report_exit(world, "e1")
    world.elect_leader()
    assert "e1" in world.run_for(seconds=1).owners.values()
    assert report_exit(world, "e1")
    assert report_exit(world, "e1")
    assert set(world.run_for(seconds=0.3).owners.values()) == {"e2"}


def test_the_reservation_of_an_executor_that_is_killed_while_leaving_stays():
    world = settled_fleet(executors=2)
    keys = set(world.namespace.owned("e1"))
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=0.1)
    kill_and_report(world, "e1")
    # The shards stay reserved for the announced 20 s, and only then move.
    assert set(world.run_for(seconds=15).namespace.reserved("e1")) == keys
    assert set(world.run_for(seconds=6).owners.values()) == {"e2"}


def test_shards_of_a_recent_crash_move_at_most_once_per_lease():
    """One of them may be the cause, and would kill executors faster than they restart."""
    world = settled_fleet(executors=6)
    key = min(world.namespace.owned("e1"))
    kill_and_report(world, "e1")
    second_owner = world.owners[key]
    # The next owner dies half a lease later, and its report is ignored.
    world.run_for(LEASE_S / 2)
    kill_and_report(world, second_owner)
    assert world.run_for(LEASE_S / 2 - 1).owners[key] == second_owner
    # One lease after the first crash, a repeated report takes effect.
    world.run_for(seconds=0.6)
    assert report_exit(world, second_owner)
    assert world.run_for(seconds=0.3).owners[key] not in {second_owner, None}


def test_a_report_has_no_effect_during_a_crash_storm():
    """In a crash storm, half of the executors have crashed within two leases."""
    world = settled_fleet(executors=4)
    kill_and_report(world, "e1", "e2")
    world.run_for(LEASE_S + 1)
    kill_and_report(world, "e3")
    assert "e3" in world.owners.values()  # it keeps its shards until its lease expires


def test_the_mass_failure_hold_applies_to_exits():
    """Failover is held when at least half of the executors, and at least three, are lost."""
    world = settled_fleet(executors=4)
    before = world.owners
    kill_and_report(world, "e1", "e2", "e3")
    assert world.leader_commands(commands.RaiseMassFailure)
    assert report_exit(world, "e1")
    assert world.run_for(LEASE_S).owners == before


@pytest.mark.parametrize("restart_s", [1.2, 5.0])
@pytest.mark.parametrize("executors", [2, 4, 8])
def test_a_poison_shard_is_parked_and_stops_at_most_two_executors_at_a_time(executors, restart_s):
    world = settled_fleet(executors=executors, shards=24)
    # A supervisor restarts each dead process, and the new one proves the old one dead.
    for member in world.executors.values():
        member.restarts_after_s, member.proves_predecessor_dead = restart_s, True
    started_at, fewest_alive = world.now, executors
    while world.namespace.shards["7"].state is not ShardState.PARKED:
        assert world.now - started_at < 300
        # Shard "7" kills whichever executor runs it. An exit is reported after 1.5 s.
        for member in world.executors.values():
            if member.is_alive and "7" in member.running:
                member.crash(world.now)
            elif not member.is_alive and world.now - member.died_at >= 1.5:
                report_exit(world, member.name)
        fewest_alive = min(
            fewest_alive, sum(member.is_alive for member in world.executors.values())
        )
        world.tick()
    assert fewest_alive >= executors - 2
    # No other shard was parked.
    assert world.namespace.strikes.parked == 1
