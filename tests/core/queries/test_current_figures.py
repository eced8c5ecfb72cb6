"""Counts and holds describe the present, although the reports and plans behind them are older."""

from coordinator.core.queries.shard_health import Health, all_failing_keys
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.controller_world import World
from tests.core.failures.decisions.task_worlds import TaskWorld
from tests.core.queries.world_queries import current_holds


def test_failing_tenants_count_once_through_their_moves_parks_and_retries():
    world = TaskWorld(shards=15)
    world.revoked = {"1", "2"}
    world.run_for(5)
    for _ in range(600):
        world.run_for(0.3)
        assert world.counts == {Health.FAILING: 2, Health.RUNNING: 13}
        assert {*all_failing_keys(world.namespace, world.soft_state)} == world.revoked
    assert min(world.epochs[key] for key in world.revoked) > 20


def unrelieved(world):
    return [hold.message.split()[1] for hold in current_holds(world) if "relieved" in hold.message]


def world_with_blocked_e1():
    loads = {}
    world = World(shards=9, load_of=lambda key: loads.get(key, 1.0)).run_until_settled()
    for key in world.keys_owned_by("e1"):
        loads[key] = 2.0
        apply_ok(world.state, cmd.pin(key, "e1"))
    world.run_until(unrelieved, within_s=3600)
    return world


def test_a_drained_executor_needs_no_relief():
    world = world_with_blocked_e1()
    world.apply_command(cmd.drain("e1"))
    assert unrelieved(world) == []


def test_an_executor_that_a_drain_has_made_the_coldest_needs_no_relief():
    world = world_with_blocked_e1()
    plan = world.soft_state.balancer.last_pass
    world.load_of = lambda key: 2.0 if key in world.namespace.pinned else 5.0
    world.apply_command(cmd.drain("e2"))
    world.run_until(lambda _: world.fleet_totals().loads["e3"] > 7, within_s=3600)
    world.soft_state.balancer.last_pass = plan
    assert unrelieved(world) == []


def test_shards_that_have_not_arrived_do_not_make_an_executor_hot():
    world = world_with_blocked_e1()
    plan, keys = world.soft_state.balancer.last_pass, world.keys_owned_by("e3")
    world.load_of = lambda key: 2.0 if key in world.namespace.pinned else 20.0
    world.run_until(lambda _: world.fleet_totals().loads["e3"] > 12, within_s=600)
    for key in keys:
        apply_ok(world.state, cmd.move_shard(key, "e1"))
    world.soft_state.balancer.last_pass = plan
    assert world.fleet_totals().loads["e1"] > 18
    assert unrelieved(world) == []
