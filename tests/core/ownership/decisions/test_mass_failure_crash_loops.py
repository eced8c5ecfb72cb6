"""A crash loop with a new name for each start neither prolongs nor ends a mass failure's hold.

test_mass_failure_failover.py explains the hold and the `World`.
"""

import pytest

from coordinator.core.commands import ProceedMassFailure
from coordinator.core.model.policy import LeaseLoss
from tests.core.ownership.decisions.worlds import (
    HOLD_LIMIT_S,
    WorldWithElections,
    world_in_mass_failure,
)

INDEFINITE = [{"mass_failure_hold_s": None}, {"on_lease_loss": LeaseLoss.CONTINUE}]


def run_crash_loop(world, seconds, workers=1):
    """Start workers under new names every 3 s, and kill them after their second heartbeat."""
    for _ in range(int(seconds / 3)):
        names = [f"loop{number}-{world.now:.0f}" for number in range(workers)]
        for name in names:
            world.add_executor(name).capacity = 0.01  # too little to replace a silent executor
        world.run_for(seconds=2.5).crash(*names)
        world.run_for(seconds=0.5)


@pytest.mark.parametrize("term_s", [1000, 40, 7])
def test_the_hold_ends_at_its_time_limit(term_s):
    world = WorldWithElections(executors=20, shards=20, term_s=term_s).run_until_settled()
    lost = {f"e{number}" for number in range(1, 19)}
    world.crash(*lost)
    world.run_until(lambda w: w.namespace.info.mass_failure, within_s=30)
    run_crash_loop(world, HOLD_LIMIT_S - 3)
    assert not world.leader_commands(ProceedMassFailure)
    run_crash_loop(world, seconds=15)
    assert lost.isdisjoint(world.namespace.executors)


@pytest.mark.parametrize("policy_fields", INDEFINITE)
def test_dead_executors_expire_while_partitioned_ones_keep_their_shards(policy_fields):
    world = world_in_mass_failure(silent=3, **policy_fields)
    before = world.owners
    run_crash_loop(world, seconds=90, workers=2)
    assert len(world.namespace.executors) <= 6 + 2 * 5  # a start lasts 2 s and a lease
    assert world.owners == before
    assert len({event.at_ms for event in world.namespace.events if "mass" in event.kind}) == 1


@pytest.mark.parametrize("policy_fields", INDEFINITE)
def test_a_fleet_that_returns_slowly_beside_a_crash_loop_keeps_its_shards(policy_fields):
    world = world_in_mass_failure(silent=6, **policy_fields)
    before = world.owners
    run_crash_loop(world, HOLD_LIMIT_S + 20)
    for number in range(1, 7):
        world.heal_partition(f"e{number}")
        run_crash_loop(world, seconds=3)
    assert world.owners == before


def test_workers_that_crash_in_turn_do_not_outnumber_a_partitioned_fleet():
    world = world_in_mass_failure(silent=3, mass_failure_hold_s=None)
    before = world.owners
    for start in range(40):
        world.add_executor(f"loop{start}")
        if start >= 5:
            world.crash(f"loop{start - 5}")
        world.run_for(seconds=1)
    assert world.owners == before


def test_an_executor_that_returns_while_another_drops_out_prolongs_the_hold():
    world = world_in_mass_failure(silent=6).run_for(HOLD_LIMIT_S)
    before = world.owners
    for name in world.executors:
        world.heal_partition(name)
        world.run_for(seconds=2).partition(name)
        world.run_for(seconds=5)
    assert world.owners == before


def test_replacements_that_start_slowly_prolong_the_hold():
    world = world_in_mass_failure(silent=6).run_for(HOLD_LIMIT_S)
    for number in range(3):
        world.add_executor(f"new{number}")
        world.run_for(seconds=8)
    assert set(world.shard_counts.values()) == {2}


def test_a_replacement_that_has_shards_is_protected_too():
    world = world_in_mass_failure(silent=6)
    world.add_executor("new")
    world.run_for(seconds=3).partition("new")
    assert world.run_for(seconds=30).shard_counts.get("new") == 2


def test_partitioned_standbys_stay_registered_and_keep_the_alarm_raised():
    world = WorldWithElections(executors=4, shards=1, term_s=1000).run_until_settled()
    before = world.owners
    spare = next(name for name in world.executors if name != before["0"])
    world.partition(*world.executors.keys() - {spare})
    assert world.run_for(HOLD_LIMIT_S).owners == before
