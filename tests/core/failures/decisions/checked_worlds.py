"""Builds a `World` whose executors have a health check, and lets that check fail or pass."""

from coordinator.core import commands
from coordinator.core.model.reports import HealthReport
from tests.core.controller_world import NO_BALANCING, World

ALL = ["a0", "a1", "b0", "b1"]


def set_passing(world: World, *names: str) -> None:
    for name in names:
        world.executors[name].report_health = lambda _now: HealthReport(worked_s=1.0)


def set_failing(world: World, *names: str, has_passed=True) -> None:
    since = world.now
    for name in names:
        world.executors[name].report_health = lambda now: HealthReport(
            now - since if has_passed else None, now - since, "disk full"
        )


def checked_world(names=ALL, policy=NO_BALANCING, shards_each=3) -> World:
    """An executor's host and zone are the first letter of its name."""
    world = World(executors=0, shards=shards_each * len(names), policy=policy)
    for name in names:
        world.add_executor(name, host=name[0]).zone = name[0]
        set_passing(world, name)
    return world.run_until_settled().run_for(seconds=4)


def ever_cordoned(world: World) -> list[str]:
    return sorted(command.target for command in world.leader_commands(commands.StartCordon))


def flap(world: World, name: str, failing_s: float, passing_s: float, *, for_s: float) -> None:
    ends_at = world.now + for_s
    while world.now < ends_at:
        set_failing(world, name)
        set_passing(world.run_for(seconds=failing_s), name)
        world.run_for(seconds=passing_s)
