"""Worlds in which some executors cannot reach other workers, or their store."""

from itertools import product

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from tests.core.controller_world import NO_BALANCING, World

A, B, C = ["a0", "a1"], ["b0", "b1"], ["c0", "c1"]


def web_world(names=(*A, *B, *C), policy: Policy = NO_BALANCING) -> World:
    world = World(executors=0, shards=2 * len(names), policy=policy)
    for name in names:
        worker = world.add_executor(name, host=name[0])
        worker.unreachable_since, worker.zone = {}, name[0]
        world.run_for(seconds=0.3)  # so that the heartbeats are spread out
    return world.run_until_settled()


def block(world: World, reporters, targets, *, both_ways=False) -> None:
    for reporter, target in product(reporters, targets):
        world.executors[reporter].unreachable_since.setdefault(target, world.now)
    if both_ways:
        block(world, targets, reporters)


def cut_off(world: World) -> list[str]:
    return sorted(world.soft_state.cut_off)


def ever_cordoned(world: World) -> list[str]:
    return sorted(command.target for command in world.leader_commands(commands.StartCordon))


def world_with_c_cut_off(policy: Policy = NO_BALANCING) -> World:
    world = web_world(policy=policy)
    block(world, A + B, C, both_ways=True)
    assert cut_off(world.run_for(seconds=18)) == C
    return world


def set_working(world: World, names) -> None:
    for name in names:
        world.executors[name].report_store = lambda _now: {"store_worked_s": 1.0}


def set_failing(world: World, names, *, has_worked=True, has_unsaved=False) -> None:
    since = world.now
    for name in names:
        world.executors[name].report_store = lambda now: {
            "store_worked_s": now - since if has_worked else None,
            "store_failing_s": now - since,
            "store_error": "connection refused",
            "unsaved_s": now - since if has_unsaved else 0.0,
        }


def stored_world(**options) -> World:
    world = web_world(**options)
    set_working(world, world.executors)
    return world.run_for(seconds=4)
