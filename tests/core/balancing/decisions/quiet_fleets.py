"""Fleets with little load, and what the balancer says about them."""

from coordinator.core.balancing.decisions.quiet import is_quiet
from coordinator.core.queries.explain import explain
from coordinator.core.queries.holds import list_holds
from tests.core.builders import balancer_policy
from tests.core.controller_world import WALL_MS, World

CAPACITY = 100.0
KEYS = [str(number) for number in range(24)]


def world_with_one_executor(loads, **policy):
    """e1 has run 24 shards for 30 s. They report what is in `loads`, which tests may change."""
    world = World(executors=1, shards=24, policy=balancer_policy(**policy), load_of=loads.get)
    world.executors["e1"].capacity = CAPACITY
    world.run_until_settled()
    return world.run_for(seconds=30)


def uniform_loads(load):
    return dict.fromkeys(KEYS, load)


def add_empty_executor(world: World, name="e2"):
    world.add_executor(name).capacity = CAPACITY


def is_fleet_quiet(world: World):
    return is_quiet(world.namespace, world.soft_state, world.fleet_totals())


def attention_by_hold(world: World):
    """Return, by reason, whether each hold on balancing needs an operator's attention."""
    fleet = world.fleet_totals()
    at_ms = world.wall_ms
    holds = list_holds(world.namespace, world.soft_state, fleet, world.now, at_ms)
    return {hold.reason: hold.needs_attention for hold in holds}


def rule_against_moving(world: World, key):
    """Return the rule that `explain` gives for not moving the shard to another executor."""
    shard = world.namespace.shards[key]
    return explain(world.namespace, world.soft_state, shard, world.now, WALL_MS).elsewhere[0].rule
