"""A fleet that left cleanly gets its shards without the initial hold, once it is complete."""

import pytest

from coordinator.core.model.policy import InitialPlacement, Policy
from coordinator.core.tracking.deploys.fleet_restart import COMPLETE_AFTER_S
from tests.core.controller_world import World


def counts_after_restart(world, *, stop=World.stop_and_leave, away_s=1.0, returning=2):
    """Return the shards of each new executor, a second after the last has joined."""
    for name in list(world.executors):
        stop(world, name)
        world.tick()
    world.run_for(away_s)
    for number in range(returning):
        world.add_executor(f"new{number}")
        world.run_for(seconds=1)
    return list(world.shard_counts.values())


@pytest.mark.parametrize(
    ("restart", "counts"),
    [
        ({}, [6, 6]),
        ({"returning": 1}, [0]),
        ({"away_s": COMPLETE_AFTER_S}, [0, 0]),
        ({"stop": World.crash, "away_s": 12}, [0, 0]),
    ],
)
def test_only_a_clean_and_complete_restart_skips_the_hold(restart, counts):
    world = World(executors=2).run_until_settled()
    assert counts_after_restart(world, **restart) == counts


def test_placement_by_hash_keeps_the_hold():
    world = World(executors=2, policy=Policy(initial_placement=InitialPlacement.HASH))
    assert counts_after_restart(world.run_until_settled()) == [0, 0]


def test_a_restart_during_the_first_hold_does_not_end_it():
    assert counts_after_restart(World(executors=2).run_for(seconds=1)) == [0, 0]
