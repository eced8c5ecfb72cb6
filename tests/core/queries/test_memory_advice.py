"""What operators are told when executors may lack memory."""

import pytest

from coordinator.core.queries.holds import remedy
from coordinator.core.state.room import current_room, describe_obstacle, describe_wait
from shard_coordinator.cli.output import _format_memory
from tests.core.controller_world import NO_BALANCING, World
from tests.core.failures.decisions.task_worlds import TaskWorld
from tests.core.placement.pools_and_ceilings import hold_messages, world_with_executors


@pytest.mark.parametrize("reason", ["executors_lost", "crashes", "crashes_in_service"])
def test_the_advice_after_crashes_names_memory_and_the_option(reason):
    assert "lack of memory: then pass `memory_limit=`" in remedy("orders", reason)


def test_the_advice_after_lost_executors_first_names_two_processes_with_one_name():
    advice = remedy("orders", "executors_lost")
    assert advice.index("two processes have the same name") < advice.index("lack of memory")


def test_a_park_after_crashes_names_memory():
    world = World(executors=4, policy=NO_BALANCING).run_until_settled()
    for executor in world.executors.values():
        executor.restarts_after_s = 1.0
        executor.crashes_on_start.add("7")
    world.stop_and_leave(world.owners["7"])
    world.run_until(lambda w: w.namespace.shards["7"].is_auto_parked, within_s=600)
    assert "`memory_limit=`" in hold_messages(world)["poison"]


def test_a_park_after_errors_does_not_name_memory():
    world = TaskWorld()
    world.fails = lambda _executor, key: key in ("0", "1")
    world.run_until(lambda w: w.is_parked("0"), within_s=150)
    assert "memory" not in hold_messages(world)["poison"]


def test_shards_that_wait_for_memory_are_named_as_such():
    world = world_with_executors(["e1", "e2"], shards=2, max_memory_per_executor=100)
    world.shard_memory = {"0": 60, "1": 60}
    world.run_for(seconds=5).crash("e1")
    assert "1 shard(s) wait for memory" in hold_messages(world.run_for(seconds=15))["max_memory"]
    advice = remedy("orders", "max_memory")
    assert "With memory_limit, sizes are estimates" in advice
    assert "load that before the executor joins, or remove the option" in advice


@pytest.mark.parametrize(
    ("size", "shown"), [(2**20 - 1, "1048575"), (123_456_789, "118Mi"), (25 * 2**29, "12.5Gi")]
)
def test_a_reason_prints_sizes_as_the_list_of_executors_does(size, shown):
    world = world_with_executors(["e1", "e2"], shards=2, max_memory_per_executor=size)
    world.shard_memory = {"0": size, "1": size}
    key = next(key for key, owner in world.run_for(seconds=5).owners.items() if owner == "e1")
    assert describe_obstacle(current_room(world.namespace), key, "e2").endswith(
        f"needs {shown} of memory, but executor 'e2' already uses {shown} of {shown}"
    )
    world.crash("e1")
    assert f"has {shown} of memory free" in hold_messages(world.run_for(seconds=15))["max_memory"]
    assert _format_memory(size) == shown


def test_a_shard_without_a_size_is_not_said_to_need_zero():
    world = world_with_executors(["e1"], shards=1, max_memory_per_executor=100)
    world.shard_memory = {"0": 101}
    reason = describe_wait(world.run_for(seconds=5).namespace, "new")
    assert reason == "no available executor has any memory free"


@pytest.mark.parametrize(
    ("in_policy", "declared", "size", "is_mixed"),
    [
        pytest.param(8000, 2**29, 2**20, True, id="MB and bytes"),
        pytest.param(2**21, 2**24, 2**20, False, id="a full fleet"),
        pytest.param(8000, 2**29, 20, False, id="a ceiling that means no limit"),
        pytest.param(8000, None, 2**20, False, id="no ceiling of its own"),
        pytest.param(None, 2**29, 2**20, False, id="no policy"),
    ],
)
def test_a_ceiling_in_another_unit_is_a_notice(in_policy, declared, size, is_mixed):
    world = world_with_executors(["e1"], shards=3, max_memory_per_executor=in_policy)
    world.executors["e1"].max_memory = declared
    world.shard_memory = dict.fromkeys("012", size)
    assert ("memory_units" in hold_messages(world.run_for(seconds=5))) is is_mixed
