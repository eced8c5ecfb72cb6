"""The controller keeps the memory of each executor's shards within its ceiling.

`world.shard_memory` is the memory that each shard reports while it runs. A shard whose recorded
memory fits nowhere may have shrunk since. The leader therefore forgets that record (*resets* it)
and tries the shard again, one shard per `RESET_INTERVAL_S`.

`World` runs the real controller against simulated executors in virtual time. `world_with_executors`
returns one that has run for 10 s, by default with the shards "0" to "7" at a load of 1 each. Its
other keywords are fields of the policy. `hold_messages` returns what operators are shown about each
delay, by its reason. The reason "misplaced" means that running shards exceed a ceiling.
"""

import pytest

from coordinator.core import commands
from coordinator.core.placement.pools_and_ceilings import RESET_INTERVAL_S
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.placement.pools_and_ceilings import (
    change_policy,
    hold_messages,
    reason_for_staying,
    status_by_pool,
    world_with_executors,
)

pytestmark = pytest.mark.usefixtures("fail_on_pool_or_ceiling_violation")


def test_a_new_leader_knows_the_memory_of_a_dead_executors_shards():
    """The leader replicates each shard's memory with `RecordMemory`, whenever it changes much."""
    world = world_with_executors(["e1", "e2"], shards=4, max_memory_per_executor=100)
    large_on_e1, small_on_e1 = world.keys_owned_by("e1")
    large_on_e2, small_on_e2 = world.keys_owned_by("e2")
    world.shard_memory = {large_on_e1: 60, small_on_e1: 10, large_on_e2: 60, small_on_e2: 10}
    world.run_for(seconds=5)
    since = world.now
    world.shard_memory[large_on_e1] = 61  # under 5 % more, so it is not replicated
    world.run_for(seconds=5)
    assert not world.leader_commands(commands.RecordMemory, since)
    # e2 has 30 free: enough for e1's small shard, but not for its large one.
    world.crash("e1")
    world.elect_leader()
    world.run_for(seconds=15)
    assert [key for key, owner in world.owners.items() if owner is None] == [large_on_e1]
    assert "no available executor has 60 of memory free" in reason_for_staying(world, large_on_e1)
    world.add_executor("e3")
    world.run_until_settled()
    assert world.owners[large_on_e1] == "e3"


def test_the_other_shards_move_away_from_one_that_grows_to_the_ceiling():
    world = world_with_executors(["e1", "e2"], shards=6, max_memory_per_executor=100)
    growing, *others = world.keys_owned_by("e2")
    world.shard_memory = dict.fromkeys(world.owners, 10) | {growing: 60}
    world.run_for(seconds=5)
    assert world.keys_owned_by("e2") == [growing, *others]
    world.shard_memory[growing] = 100
    world.run_for(seconds=10)
    assert world.keys_owned_by("e2") == [growing]


@pytest.mark.parametrize(("sizes", "executors_needed"), [((60, 60, 60), 3), ((110, 1, 1), 2)])
def test_one_more_executor_is_needed_only_if_it_would_end_a_memory_excess(sizes, executors_needed):
    """A third executor helps three shards of 60, but not a shard above the ceiling."""
    world = world_with_executors(["e1", "e2"], shards=3, max_memory_per_executor=100)
    world.shard_memory = dict(zip(world.owners, sizes, strict=True))
    world.run_for(seconds=10)
    status = status_by_pool(world)["default"]  # the pool of all shards that no other pool matches
    assert status.over_ceiling == 1  # executors
    assert status.needed == executors_needed
    assert hold_messages(world)["misplaced"] == "1 executor(s) exceed a ceiling."


@pytest.mark.parametrize("mode", ["restart", "replace"])
def test_a_shard_that_outgrew_the_ceiling_starts_again_after_a_redeploy(mode):
    world = world_with_executors(["e1"], shards=2, max_memory_per_executor=100)
    world.shard_memory = {"0": 150, "1": 10}
    world.run_for(seconds=5)
    assert "misplaced" in hold_messages(world)
    world.shard_memory = {"0": 5, "1": 10}
    if mode == "restart":
        world.executors["e1"].restart(is_proven_dead=True)
    else:
        world.stop_and_leave("e1")
        world.add_executor("e2")
    world.run_for(seconds=10)
    assert world.executors_running("0")
    assert world.namespace.memory.by_key == world.shard_memory
    assert not hold_messages(world).keys() & {"max_memory", "misplaced"}


@pytest.mark.heavy
def test_shards_too_large_for_the_remaining_executor_are_retried_one_per_interval():
    world = world_with_executors(["large"], shards=2, max_memory_per_executor=1000)
    world.shard_memory = {"0": 400, "1": 400}
    world.run_for(seconds=5)
    world.crash("large")
    change_policy(world, max_memory_per_executor=100)
    world.add_executor("small")
    world.run_for(RESET_INTERVAL_S - 10)  # until just before the first reset
    assert world.shard_counts == {"small": 0}
    # The shards have shrunk, which the leader learns only by starting them.
    world.shard_memory = {"0": 5, "1": 5}
    world.run_for(seconds=60)
    assert world.shard_counts == {"small": 1}
    world.run_for(RESET_INTERVAL_S)
    assert world.shard_counts == {"small": 2}


@pytest.mark.parametrize("has_election", [False, True])
def test_no_shard_waits_after_a_rollback_from_bytes_to_megabytes(has_election):
    world = world_with_executors(["e1", "e2"], shards=6)
    for executor in world.executors.values():
        executor.max_memory = 2**29
    world.shard_memory = dict.fromkeys("012345", 20 * 2**20)
    world.run_for(seconds=8)
    assert world.namespace.memory.by_key == world.shard_memory
    world.stop_and_leave("e1")
    world.add_executor("e3").max_memory = 512
    world.run_for(seconds=5).stop_and_leave("e2")
    world.add_executor("e4").max_memory = 512
    world.shard_memory = dict.fromkeys("012345", 20)
    if has_election:
        world.lose_leader()
        world.run_for(seconds=2).elect_leader()
    world.run_for(seconds=15)
    assert all(map(world.executors_running, "012345"))
    assert world.namespace.memory.by_key == world.shard_memory


def world_waiting_for_free_memory():
    """Return a world with 30 of memory free, and two waiting shards that last reported 40."""
    world = world_with_executors(["e1", "e2"], shards=3, max_memory_per_executor=100)
    for key, executor in {"0": "e1", "1": "e2", "2": "e2"}.items():
        world.apply_command(cmd.pin(key, executor))
    world.run_for(seconds=5)
    world.shard_memory = {"0": 70, "1": 40, "2": 40}
    world.run_for(seconds=5)
    world.apply_command(cmd.unpin("1"))
    world.apply_command(cmd.unpin("2"))
    world.crash("e2")
    world.run_for(RESET_INTERVAL_S - 10)  # until just before the first reset
    assert world.shard_counts == {"e1": 1}
    return world


@pytest.mark.heavy
def test_shards_whose_last_report_exceeds_the_free_memory_are_tried_slowly():
    world = world_waiting_for_free_memory()
    world.shard_memory |= {"1": 5, "2": 5}
    world.run_for(seconds=60)
    assert world.shard_counts == {"e1": 2}
    world.run_for(RESET_INTERVAL_S)
    assert world.shard_counts == {"e1": 3}


@pytest.mark.heavy
def test_no_further_shard_is_tried_once_a_retried_one_exceeded_the_ceiling():
    # The first shard that is tried still needs 40, so the second keeps waiting.
    world = world_waiting_for_free_memory()
    world.run_for(3 * RESET_INTERVAL_S)
    assert world.shard_counts == {"e1": 2}


def test_a_reset_spares_a_shard_that_was_assigned_meanwhile():
    world = world_with_executors(["e1"], shards=1, max_memory_per_executor=100)
    world.shard_memory = {"0": 50}
    world.run_for(seconds=5)
    # The reset names the running shard "0", and a shard that does not exist.
    world.apply_command(commands.RecordMemory(namespace=NS, reset=("0", "deleted")))
    assert world.namespace.memory.by_key == {"0": 50}


def test_a_drain_moves_a_smaller_shard_in_place_of_a_large_one_that_no_longer_fits():
    world = world_with_executors(
        ["e1", "e2"], shards=6, max_memory_per_executor=100, drain_in_flight=2
    )
    first, second, small = world.keys_owned_by("e1")
    world.shard_memory = dict.fromkeys(world.owners, 10) | {first: 45, second: 40}
    world.run_for(seconds=5)
    since = world.now
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=10)
    (command,) = world.leader_commands(commands.StartHandoffs, since)
    assert [move.key for move in command.moves] == [first, small]
