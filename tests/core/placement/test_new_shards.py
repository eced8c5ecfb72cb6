"""A lookup's declaration carries its shards' owners, if the controller has nothing else to do.

`world_with_executors` returns a real controller with simulated executors, which has run for 10 s.
Its shards are "0", "1" and so on, and its other keywords are fields of the policy.
"""

from dataclasses import replace

import pytest

from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import InitialPlacement
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind, Placement
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import World
from tests.core.placement.pools_and_ceilings import world_with_executors


def declaration(world, *keys):
    command = replace(cmd.declare_shards(*keys), are_temporary=True)
    return world.controller.with_owners(command, world.state, world.now, world.wall_ms)


def commit(world, command):
    outcome = world.apply_command(command)
    world.controller.record_declaration(command, outcome, world.state, world.now)


def has_turn(world):
    return NS in world.controller.step(world.state, world.now, world.wall_ms).namespaces


def test_one_entry_creates_and_assigns_a_shard():
    world = world_with_executors(["e1", "e2"], shards=3)
    lighter = min(world.shard_counts, key=world.shard_counts.get)
    revision = world.namespace.revision
    commit(world, declaration(world, "new"))
    shard, event = world.namespace.shards["new"], next(reversed(world.namespace.events))
    assert (shard.executor, shard.cause, shard.since_ms) == (lighter, Cause.PLACED, world.wall_ms)
    assert (event.kind, event.shard, event.target) == (EventKind.SHARDS_PLACED, "new", lighter)
    assert "new" in world.namespace.temporary
    assert world.namespace.revision == revision + 1


@pytest.mark.parametrize("placement", InitialPlacement)
@pytest.mark.parametrize("ceiling", [None, 12])
def test_new_shards_go_where_a_step_would_put_them(placement, ceiling):
    def load_of(key):
        return 5.0 if key == "0" else 1.0

    policy = {"initial_placement": placement, "max_shards_per_executor": ceiling}
    at_once, by_step = (
        world_with_executors(["e1", "e2", "e3"], load_of=load_of, **policy) for _ in range(2)
    )
    for keys in ("ab", "c", "fed", "ghijkl"):
        commit(at_once, declaration(at_once, *keys))
        by_step.apply_command(cmd.declare_shards(*keys))
        for command in by_step.controller.step(by_step.state, by_step.now, 0).commands:
            by_step.apply_command(command)
        by_step.controller.step(by_step.state, by_step.now, 0)
        assert at_once.owners == by_step.owners
    assert None not in at_once.owners.values()


def test_a_declaration_in_progress_leaves_later_ones_to_the_next_step():
    world = world_with_executors(["e1", "e2"])
    first = declaration(world, "a")
    assert declaration(world, "b").placements == ()
    commit(world, first)
    assert declaration(world, "b").placements


@pytest.mark.parametrize(
    "change",
    [
        lambda world: world.apply_command(cmd.drain("e1")),
        lambda world: world.wake(),
        lambda world: world.elect_leader(),
        lambda world: setattr(world, "now", world.now + 1.0),
    ],
    ids=["another change", "new soft state", "an election", "a turn is due"],
)
def test_a_namespace_that_needs_a_turn_gets_no_owners(change):
    world = world_with_executors(["e1", "e2"])
    change(world)
    assert declaration(world, "new").placements == ()


@pytest.mark.parametrize("is_recovering", [False, True], ids=["initial hold", "claim window"])
def test_nothing_is_placed_before_the_first_assignment_may_begin(is_recovering):
    world = World(shards=0, kind=NamespaceKind.OPEN, is_recovering=is_recovering).run_for(1.05)
    assert world.soft_state.is_idle(world.namespace, world.now)
    assert declaration(world, "new").placements == ()


def test_keys_that_do_not_all_fit_wait_in_their_order():
    world = world_with_executors(["e1"], shards=2, max_shards_per_executor=3)
    assert declaration(world, "b", "a").placements == ()
    assert declaration(world, "b").placements == (Placement("b", "e1"),)


def test_a_new_key_does_not_take_the_place_of_a_shard_that_waits():
    world = world_with_executors(["e1"], shards=1, max_shards_per_executor=2)
    world.executors["e1"].fails_to_start.add("failing")
    world.apply_command(cmd.declare_shards("failing"))
    world.run_until(lambda _: "failing" in world.soft_state.failures, within_s=5)
    assert world.soft_state.is_idle(world.namespace, world.now)
    assert declaration(world, "new").placements == ()


def test_a_missing_namespace_gets_no_owners():
    world = world_with_executors(["e1"])
    command = replace(cmd.declare_shards("new"), namespace="other")
    assert world.controller.with_owners(command, world.state, world.now, 0) is command


def test_the_namespace_needs_no_turn_after_its_new_shards():
    world = world_with_executors(["e1", "e2"])
    commit(world, declaration(world, "new"))
    assert not has_turn(world)


@pytest.mark.parametrize("first", [cmd.drain("e1"), cmd.declare_shards("new")])
def test_a_change_that_comes_first_gets_its_turn(first):
    world = world_with_executors(["e1", "e2"])
    command = declaration(world, "new")
    world.apply_command(first)
    commit(world, command)
    assert has_turn(world)


def test_a_declaration_without_owners_gets_its_turn():
    world = world_with_executors(["e1", "e2"])
    declaration(world, "never proposed")
    commit(world, declaration(world, "new"))
    assert has_turn(world)


def test_an_owner_that_was_closed_meanwhile_gets_no_shard():
    world = world_with_executors(["e1"])
    command = declaration(world, "new")
    world.apply_command(cmd.cordon("e1"))
    commit(world, command)
    assert world.owners["new"] is None


def test_a_shard_that_exists_by_then_is_left_to_the_controller():
    world = world_with_executors(["e1"])
    command = declaration(world, "a", "b")
    world.apply_command(cmd.declare_shards("a"))
    commit(world, command)
    assert (world.owners["a"], world.owners["b"]) == (None, "e1")
