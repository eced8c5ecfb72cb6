"""Runs the queries behind the operator's views on the leader of a simulated `World`.

A `World` is a real controller with simulated executors. These functions pass its state and clocks
to each query, so that the tests of explanations and holds need not.
"""

from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.queries.conditions.balancing import why_no_rebalance
from coordinator.core.queries.explain import Explanation, explain
from coordinator.core.queries.holds import NamespaceHold, list_holds
from tests.core.controller_world import World


def explain_shard(world: World, key: str) -> Explanation:
    """Why the shard is where it is, and why it is or is not moving."""
    shard = world.namespace.shards[key]
    return explain(world.namespace, world.soft_state, shard, world.now, world.wall_ms)


def current_holds(world: World) -> list[NamespaceHold]:
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    return list(list_holds(world.namespace, world.soft_state, fleet, world.now, world.wall_ms))


def rebalance_obstacle(world: World) -> str:
    """The reason why a requested rebalance could not run now, or ""."""
    return why_no_rebalance(world.namespace, world.soft_state, world.now, world.wall_ms)
