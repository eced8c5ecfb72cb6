"""Worlds in which shards crash their executors, and a supervisor restarts those."""

from dataclasses import replace

from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import ShardState
from tests.core.controller_world import World, fast_balancing_policy

SHORT_LEASE = fast_balancing_policy(
    Policy(lease_ttl_s=4.0, heartbeat_interval_s=1.0, initial_hold_s=1.0)
)


SHORT_LEASE_NO_BALANCING = replace(
    SHORT_LEASE, balancer=replace(SHORT_LEASE.balancer, mode=BalancerMode.OFF)
)


def supervised_world(
    *,
    executors: int,
    shards: int,
    restart_after_s: float = 0.5,
    proves_predecessor_dead: bool = True,
    policy: Policy = SHORT_LEASE_NO_BALANCING,
) -> World:
    """A settled world in which a supervisor restarts every crashed process.

    With `proves_predecessor_dead`, the new process need not wait for the lease of the old one.
    """
    world = World(executors=executors, shards=shards, policy=policy)
    for executor in world.executors.values():
        executor.restarts_after_s = restart_after_s
        executor.proves_predecessor_dead = proves_predecessor_dead
    return world.run_until_settled()


def make_poisonous(world: World, *keys: str) -> None:
    """Make these shards crash any executor that runs or starts them."""
    for executor in world.executors.values():
        executor.crashes_on_start = set(keys)
        if any(key in executor.running for key in keys):
            executor.crash(world.now)


def parked_keys(world: World) -> list[str]:
    return [
        key for key, record in world.namespace.shards.items() if record.state is ShardState.PARKED
    ]


def has_parked_shard(world: World) -> bool:
    return bool(parked_keys(world))
