"""After a mass failure, the leader resumes failover without an operator.

When at least half of the executors go silent, a network fault is likely, so the leader holds their
failover. Silent executors stay registered and keep their shards during the hold. One is failed over
when a replacement joins, or after `mass_failure_hold_s` if the survivors have room for its load.
Once that applies to all of them, the leader commits `ProceedMassFailure`, which ends the hold.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. `run` returns the world. So does `run_until_settled`, which
runs until every shard runs and fails after `within_s`. `counts` is the number of shards per
executor.
"""

import pytest

from coordinator.core.commands import ProceedMassFailure
from coordinator.core.model.policy import LeaseLoss, Policy
from tests.core.controller_world import World

HOLD_S = Policy().mass_failure_hold_s
UNDECLARED = 1.0  # a simulated executor with this capacity declares none


def world_on_hold(silent, capacity=UNDECLARED, **policy):
    """Six executors with two shards of load 1 each. The first `silent` are cut off and on hold."""
    world = World(executors=6, shards=12, policy=Policy(**policy))
    for member in world.executors.values():
        member.capacity = capacity
    world.run_until_settled().run_for(seconds=30)
    for number in range(1, silent + 1):
        world.executors[f"e{number}"].is_partitioned = True
    world.run_until(lambda w: w.namespace.info.mass_failure is not None, within_s=15)
    return world


def proceed_authors_and_reasons(world):
    return [(command.by, command.reason) for command in world.leader_commands(ProceedMassFailure)]


@pytest.mark.parametrize("capacity", [UNDECLARED, 5.0], ids=["undeclared", "enough"])
def test_survivors_take_over_after_the_time_limit(capacity):
    world = world_on_hold(silent=3, capacity=capacity)
    before = world.owners
    assert world.run_for(HOLD_S - 1).owners == before
    assert world.run_until_settled(within_s=3).shard_counts == {"e4": 4, "e5": 4, "e6": 4}
    assert proceed_authors_and_reasons(world) == [("coordinator", f"held for {HOLD_S:g} s")]
    assert world.namespace.info.mass_failure is None


def test_each_replacement_takes_over_the_shards_of_one_silent_executor():
    world = world_on_hold(silent=6)
    world.add_executor("n0")
    assert world.run_for(seconds=3).shard_counts["n0"] == 2
    for number in range(1, 6):
        world.add_executor(f"n{number}")
    assert world.run_until_settled(within_s=5).shard_counts == {
        f"n{number}": 2 for number in range(6)
    }
    assert proceed_authors_and_reasons(world) == [("coordinator", "replacement executors joined")]


@pytest.mark.parametrize("has_election", [False, True])
def test_survivors_take_only_what_fits_until_capacity_joins(has_election):
    world = world_on_hold(silent=3, capacity=3.0).run_for(HOLD_S + 5)
    if has_election:
        world.elect_leader()
    world.run_for(seconds=40)
    # Each survivor carries 2 of its capacity of 3, so together they have room for 3 shards. Only
    # e1's 2 were failed over. The silent e2 and e3 are still registered and own theirs.
    assert list(world.shard_counts) == ["e2", "e3", "e4", "e5", "e6"]
    assert max(world.shard_counts.values()) == 3
    assert world.soft_state.mass_failure.hold.lacks_room
    world.add_executor("new").capacity = 6.0
    assert world.run_until_settled(within_s=5).namespace.info.mass_failure is None


@pytest.mark.parametrize("has_election", [False, True])
def test_a_partition_that_heals_after_the_time_limit_moves_nothing(has_election):
    world = world_on_hold(silent=6)
    before = world.owners
    if has_election:
        world.elect_leader()
    world.run_for(HOLD_S + 20)
    # The executors return one by one. The first must not get the shards of the others.
    for member in world.executors.values():
        member.is_partitioned = False
        world.run_for(seconds=2)
    assert world.run_until_settled().owners == before
    assert proceed_authors_and_reasons(world) == []


def test_an_election_does_not_restart_the_time_limit():
    world = world_on_hold(silent=3).run_for(HOLD_S - 20)
    world.elect_leader()
    # Only the remaining 20 s of the hold pass.
    assert world.run_until(World.is_settled, within_s=30) == pytest.approx(20, abs=2)


@pytest.mark.parametrize(
    "policy",
    [{"mass_failure_hold_s": None}, {"on_lease_loss": LeaseLoss.CONTINUE}],
    ids=["no time limit", "executors keep running without a lease"],
)
def test_an_indefinite_hold_ignores_time_and_replacements(policy):
    world = world_on_hold(silent=6, **policy)
    before = world.owners
    for number in range(6):
        world.add_executor(f"n{number}")
    assert world.run_for(2 * HOLD_S).owners == before
    assert world.namespace.info.mass_failure.is_holding
