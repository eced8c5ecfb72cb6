"""A reported exit ends a lease early, and everything else follows as after an expiry.

An executor that finds another's process dead on its host reports that to the leader. The lease is
10 s, so a failover within `REACTION_S` is due to the report. A restarted executor's new incarnation
is the *successor* of the old one, its `predecessor`.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Incarnation
from coordinator.core.ownership.decisions.membership import record_exit
from tests.core.controller_world import LEASE_S, NO_BALANCING, World

REACTION_S = 0.3


def settled_world(*, executors, shards=12):
    world = World(executors=executors, shards=shards, policy=NO_BALANCING).run_until_settled()
    return world.run_for(seconds=3)


def report_exit(world: World, name, incarnation=None):
    """Report the exit, and return whether that incarnation is still registered."""
    exited = Incarnation(name, incarnation or world.executors[name].incarnation)
    world.wake()  # as a report does
    return record_exit(world.namespace, world.soft_state, exited, world.now, world.wall_ms)


def crash_and_report(world: World, *names):
    """Crash the executors, report their exits, and let the controller react."""
    world.crash(*names)
    for name in names:
        assert report_exit(world, name)
    world.run_for(REACTION_S)


def test_a_reported_executor_fails_over_at_once_and_counts_as_a_crash():
    world = settled_world(executors=2)
    keys = set(world.namespace.owned("e1"))
    crash_and_report(world, "e1")
    assert set(world.owners.values()) == {"e2"}
    assert set(world.namespace.strikes) == keys
    assert not report_exit(world, "e1")  # it is no longer registered


def test_executors_that_exit_together_get_no_shards_from_each_other():
    world = settled_world(executors=6)
    started_at = world.now
    crash_and_report(world, "e1", "e2")
    assert world.new_owners_since(started_at) <= {"e3", "e4", "e5", "e6"}
    assert not {"e1", "e2", None} & set(world.owners.values())


def test_shards_that_reach_an_executor_after_its_exit_do_not_delay_its_failover():
    world = settled_world(executors=4)
    owned_before = len(world.namespace.owned("e2"))
    world.crash("e1", "e2")
    report_exit(world, "e1")
    world.tick()
    assert len(world.namespace.owned("e2")) > owned_before
    report_exit(world, "e2")
    world.run_for(REACTION_S)
    assert set(world.owners.values()) == {"e3", "e4"}


def test_a_report_about_another_incarnation_changes_nothing():
    world = settled_world(executors=2)
    before = world.owners
    assert not report_exit(world, "e1", incarnation="earlier")
    world.run_for(seconds=1)
    assert world.owners == before


def test_a_successor_gets_its_predecessors_shards_once_that_exit_is_reported():
    world = settled_world(executors=2)
    before, dead = world.owners, world.executors["e1"].incarnation
    world.executors["e1"].restart()
    world.run_for(seconds=1)
    assert world.namespace.executors["e1"].predecessor == dead
    assert report_exit(world, "e1", incarnation=dead)
    # The report does not make the successor count as silent.
    assert not world.soft_state.leases.silent(LEASE_S, world.now)
    world.run_for(REACTION_S)
    assert world.namespace.executors["e1"].predecessor is None
    assert world.owners == before


def test_an_election_forgets_a_report_and_a_repeated_one_takes_effect():
    world = settled_world(executors=2)
    world.crash("e1")
    assert report_exit(world, "e1")
    world.elect_leader()
    world.run_for(seconds=1)
    assert "e1" in world.owners.values()
    assert report_exit(world, "e1")
    assert report_exit(world, "e1")  # a duplicate does no harm
    world.run_for(REACTION_S)
    assert set(world.owners.values()) == {"e2"}


def test_the_reservation_of_an_executor_that_is_killed_while_leaving_stays():
    world = settled_world(executors=2)
    keys = set(world.namespace.owned("e1"))
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=0.1)
    crash_and_report(world, "e1")
    # The shards stay reserved for the announced 20 s, and only then move.
    world.run_for(seconds=15)
    assert set(world.namespace.reserved("e1")) == keys
    world.run_for(seconds=6)
    assert set(world.owners.values()) == {"e2"}


def test_shards_of_a_recent_crash_move_at_most_once_per_lease():
    """One of them may be the cause, and would kill executors faster than they restart."""
    world = settled_world(executors=6)
    key = world.keys_owned_by("e1")[0]
    crash_and_report(world, "e1")
    second_owner = world.owners[key]
    # The next owner dies half a lease later, and its report is ignored.
    world.run_for(LEASE_S / 2)
    crash_and_report(world, second_owner)
    world.run_for(LEASE_S / 2 - 1)
    assert world.owners[key] == second_owner
    # One lease after the first crash, a repeated report takes effect.
    world.run_for(seconds=0.6)
    assert report_exit(world, second_owner)
    world.run_for(REACTION_S)
    assert world.owners[key] not in {second_owner, None}


def test_a_report_has_no_effect_during_a_crash_storm():
    """In a crash storm, half of the executors have crashed within two leases."""
    world = settled_world(executors=4)
    crash_and_report(world, "e1", "e2")
    world.run_for(LEASE_S + 1)
    crash_and_report(world, "e3")
    assert "e3" in world.owners.values()  # it keeps its shards until its lease expires


def test_the_mass_failure_hold_applies_to_exits():
    """Failover is held when at least half of the executors, and at least three, are lost."""
    world = settled_world(executors=4)
    before = world.owners
    crash_and_report(world, "e1", "e2", "e3")
    assert world.leader_commands(commands.RaiseMassFailure)
    assert report_exit(world, "e1")
    world.run_for(LEASE_S)
    assert world.owners == before


@pytest.mark.parametrize("restart_s", [1.2, 5.0])
@pytest.mark.parametrize("executors", [2, 4, 8])
def test_a_poison_shard_is_parked_and_stops_at_most_two_executors_at_a_time(executors, restart_s):
    world = settled_world(executors=executors, shards=24)
    # A supervisor restarts each dead process, and the new one proves the old one dead.
    for executor in world.executors.values():
        executor.restarts_after_s, executor.proves_predecessor_dead = restart_s, True
    started_at, fewest_alive = world.now, executors
    while world.namespace.shards["7"].state is not ShardState.PARKED:
        assert world.now - started_at < 300
        # Shard "7" kills whichever executor runs it. An exit is reported after 1.5 s.
        for executor in world.executors.values():
            if executor.is_alive and "7" in executor.running:
                executor.crash(world.now)
            elif not executor.is_alive and world.now - executor.crashed_at >= 1.5:
                report_exit(world, executor.name)
        alive = sum(executor.is_alive for executor in world.executors.values())
        fewest_alive = min(fewest_alive, alive)
        world.tick()
    assert fewest_alive >= executors - 2
    # No other shard was parked.
    assert world.namespace.strikes.parked == 1
