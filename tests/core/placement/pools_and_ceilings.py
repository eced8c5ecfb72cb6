"""Setup and queries that the tests of pools and ceilings share.

A `World` runs the real controller against simulated executors in virtual time. `WALL_MS` is the
wall-clock time that the queries are given.
"""

from dataclasses import replace

from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.explain import explain
from coordinator.core.queries.headroom import headroom_without
from coordinator.core.queries.holds import list_holds, remedy
from coordinator.core.queries.pools import pool_statuses
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.command_builders import NS
from tests.core.controller_world import WALL_MS, World, fast_balancing_policy


def world_with_executors(names, *, shards=8, load_of=lambda _key: 1.0, **policy_fields) -> World:
    """A world that has run for 10 s. An executor's zone is the first two letters of its name."""
    policy = fast_balancing_policy(Policy(**policy_fields))
    world = World(
        executors=0, shards=shards, policy=policy, kind=NamespaceKind.OPEN, load_of=load_of
    )
    for name in names:
        world.add_executor(name).zone = name[:2]
    return world.run_for(seconds=10)


def change_policy(world: World, **fields) -> None:
    apply_ok(world.state, cmd.set_policy(replace(world.namespace.info.policy, **fields)))


def status_by_pool(world: World):
    statuses = pool_statuses(world.namespace, world.soft_state, world.fleet_totals())
    return {status.name: status for status in statuses}


def hold_messages(world: World, at_ms: int = WALL_MS) -> dict[str, str]:
    """The message of each hold by its reason. Asserts that each has a remedy for operators."""
    holds = list_holds(world.namespace, world.soft_state, world.fleet_totals(), world.now, at_ms)
    assert all(remedy(NS, hold.reason) for hold in holds)
    return {hold.reason: hold.message for hold in holds}


def reason_for_staying(world: World, key: str) -> str:
    """The sentence in the shard's explanation that says why it stays where it is, or unassigned."""
    shard = world.namespace.shards[key]
    return explain(world.namespace, world.soft_state, shard, world.now, WALL_MS).stays


def overload_without(world: World, name: str) -> str:
    """Why the other executors could not cope without this one, or "" if they could."""
    return headroom_without(world.namespace, world.soft_state, {name}, world.now).overload
