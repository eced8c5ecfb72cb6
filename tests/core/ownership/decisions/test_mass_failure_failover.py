"""After a mass failure, the leader resumes failover without an operator.

When at least half of the executors go silent, a network fault is likely, so the leader holds their
failover. Silent executors stay registered and keep their shards during the hold. One is failed over
when a replacement joins, or after `mass_failure_hold_s` if the others have room for its load. Once
that applies to all of them, the leader commits `ProceedMassFailure`, which ends the hold.
`namespace.info.mass_failure` is None unless a mass failure is in progress.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.
"""

import pytest

from coordinator.core.commands import ProceedMassFailure
from coordinator.core.model.policy import LeaseLoss
from tests.core.controller_world import World
from tests.core.ownership.decisions.worlds import HOLD_LIMIT_S, world_in_mass_failure
from tests.core.simulated_executor import UNDECLARED_CAPACITY


def reasons_for_ending_the_hold(world: World) -> list[str]:
    """The reason of each `ProceedMassFailure`. Asserts that the coordinator is its author."""
    proceeds = world.leader_commands(ProceedMassFailure)
    assert all(command.by == "coordinator" for command in proceeds)
    return [command.reason for command in proceeds]


@pytest.mark.parametrize(
    "capacity", [UNDECLARED_CAPACITY, 5.0], ids=["undeclared", "enough for four shards"]
)
def test_survivors_take_over_after_the_time_limit(capacity):
    world = world_in_mass_failure(silent=3, capacity=capacity)
    before = world.owners
    world.run_for(HOLD_LIMIT_S - 1)
    assert world.owners == before
    world.run_until_settled(within_s=3)
    assert world.shard_counts == {"e4": 4, "e5": 4, "e6": 4}
    assert reasons_for_ending_the_hold(world) == [f"held for {HOLD_LIMIT_S:g} s"]
    assert world.namespace.info.mass_failure is None


def test_each_replacement_takes_over_the_shards_of_one_silent_executor():
    world = world_in_mass_failure(silent=6)
    world.add_executor("new1")
    world.run_for(seconds=3)
    assert world.shard_counts["new1"] == 2
    for number in range(2, 7):
        world.add_executor(f"new{number}")
    world.run_until_settled(within_s=5)
    assert world.shard_counts == {f"new{number}": 2 for number in range(1, 7)}
    assert reasons_for_ending_the_hold(world) == ["replacement executors joined"]


@pytest.mark.parametrize("has_election", [False, True])
def test_survivors_take_only_what_fits_until_capacity_joins(has_election):
    world = world_in_mass_failure(silent=3, capacity=3.0)
    world.run_for(HOLD_LIMIT_S + 5)
    if has_election:
        world.elect_leader()
    world.run_for(seconds=40)
    # e4 to e6 each had room for one more shard. That is enough for the two shards of e1, but not
    # also for those of e2 or e3, which therefore stay registered.
    assert list(world.shard_counts) == ["e2", "e3", "e4", "e5", "e6"]
    assert max(world.shard_counts.values()) == 3
    assert world.soft_state.mass_failure.hold.lacks_room
    world.add_executor("new").capacity = 6.0
    world.run_until_settled(within_s=5)
    assert world.namespace.info.mass_failure is None


@pytest.mark.parametrize("has_election", [False, True])
def test_a_partition_that_heals_after_the_time_limit_moves_nothing(has_election):
    world = world_in_mass_failure(silent=6)
    before = world.owners
    if has_election:
        world.elect_leader()
    world.run_for(HOLD_LIMIT_S + 20)
    # The executors return one by one. The first must not get the shards of the others.
    for executor in world.executors.values():
        executor.is_partitioned = False
        world.run_for(seconds=2)
    world.run_until_settled()
    assert world.owners == before
    assert reasons_for_ending_the_hold(world) == []


def test_an_election_does_not_restart_the_time_limit():
    remaining_s = 20
    world = world_in_mass_failure(silent=3)
    world.run_for(HOLD_LIMIT_S - remaining_s)
    world.elect_leader()
    took_s = world.run_until(World.is_settled, within_s=30)
    assert took_s == pytest.approx(remaining_s, abs=2)


@pytest.mark.parametrize(
    "policy_fields",
    [{"mass_failure_hold_s": None}, {"on_lease_loss": LeaseLoss.CONTINUE}],
    ids=["no time limit", "executors keep running without a lease"],
)
def test_an_indefinite_hold_ignores_time_and_replacements(policy_fields):
    """If executors keep running without a lease, a failover could run a shard twice."""
    world = world_in_mass_failure(silent=6, **policy_fields)
    before = world.owners
    for number in range(6):
        world.add_executor(f"new{number}")
    world.run_for(2 * HOLD_LIMIT_S)
    assert world.owners == before
    assert world.namespace.info.mass_failure.is_holding
