"""Runs the queries behind the operator's views on the leader of a simulated `World`."""

from coordinator.core.controller.fleet import build_fleet
from coordinator.core.queries.explain import Explanation, explain
from coordinator.core.queries.holds import NamespaceHold, list_holds, why_no_rebalance
from tests.core.controller_world import WALL_MS, World


def _wall_time_ms(world: World) -> int:
    return WALL_MS + round(world.now * 1000)


def explain_shard(world: World, key: str) -> Explanation:
    shard = world.namespace.shards[key]
    return explain(world.namespace, world.soft_state, shard, world.now, _wall_time_ms(world))


def current_holds(world: World) -> list[NamespaceHold]:
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    return list(
        list_holds(world.namespace, world.soft_state, fleet, world.now, _wall_time_ms(world))
    )


def rebalance_obstacle(world: World) -> str:
    """The reason why a requested rebalance could not run now, or ""."""
    return why_no_rebalance(world.namespace, world.soft_state, world.now, _wall_time_ms(world))
