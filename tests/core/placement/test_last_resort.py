"""A backed-off executor still gets the shards that no other executor lists."""

import pytest

from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.moves.decisions.required_moves import plan_last_resort
from coordinator.core.queries.shard_health import Health
from tests.core import command_builders as cmd
from tests.core.controller_world import fast_balancing_policy
from tests.core.failures.decisions.task_worlds import ListedTaskWorld


@pytest.mark.heavy
@pytest.mark.parametrize("has_election", [False, True])
def test_shards_that_only_a_broken_executor_lists_run_soon_after_its_repair(has_election):
    world = ListedTaskWorld()
    own = world.break_e1(own_count=2)
    for _ in range(150):
        assert set(world.run_for(1).keys_owned_by("e1")) <= own
    if has_election:
        world.elect_leader()
    world.run_for(30).repair()
    world.run_for(40)
    assert {world.health(key) for key in own} == {Health.RUNNING}
    assert not world.backed_off


@pytest.mark.parametrize("fault", [Fault.FAILURES, Fault.CRASHES])
def test_a_declined_shard_moves_to_a_backed_off_executor_only_if_no_other_lists_it(fault):
    world = ListedTaskWorld()
    only_e1, also_e3 = world.keys_owned_by("e2")[:2]
    world.back_off("e1", fault=fault)
    world.lacks = {"e2": {only_e1, also_e3}, "e3": {only_e1}}
    world.run_for(8)
    assert (world.owners[only_e1], world.owners[also_e3]) == ("e1", "e3")


def test_a_backed_off_executor_gets_no_unassigned_shard_that_another_lists():
    world = ListedTaskWorld()
    key = world.keys_owned_by("e2")[0]
    world.lacks = {"e3": {key}}
    world.apply_command(cmd.park(key))
    world.run_for(8).back_off("e1")
    world.apply_command(cmd.unpark(key))
    assert key in world.namespace.placeable
    assert plan_last_resort(world.namespace, world.soft_state, world.now, world.wall_ms) == []


def test_backed_off_executors_share_the_shards_that_only_they_list():
    world = ListedTaskWorld(executors=4, shards=16)
    world.back_off("e1", "e2")
    world.lacks = {"e4": world.keys_owned_by("e3")}
    world.crash("e3")
    assert world.run_for(15).shard_counts == {"e1": 6, "e2": 6, "e4": 4}


def test_a_broken_shard_that_only_it_lists_does_not_keep_an_executor_backed_off():
    world = ListedTaskWorld(policy=fast_balancing_policy())
    world.revoked = {min(world.break_e1(own_count=2))}
    world.run_for(100).repair()
    world.run_until(lambda w: not w.backed_off, within_s=40)
    world.run_until(lambda w: w.shard_counts["e1"] >= 3, within_s=60)


def test_an_executor_that_lists_no_shard_for_a_probe_does_not_delay_anothers():
    world = ListedTaskWorld(policy=fast_balancing_policy())
    world.lacks = {"e1": world.keys_owned_by("e2") + world.keys_owned_by("e3")}
    world.back_off("e1", "e2")
    world.run_until(lambda w: w.backed_off == {"e1"}, within_s=45)
