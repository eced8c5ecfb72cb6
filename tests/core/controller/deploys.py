"""Setup and queries that the tests of deploys, reservations and ramp-up share.

A *deploy* restarts executors with a new version. A `World` runs the real controller against
simulated executors in virtual time. It is *settled* when every shard runs and no handoff is open.
"""

from typing import NamedTuple

from coordinator.core.model.policy import Policy
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy


class Move(NamedTuple):
    key: str
    source: str
    target: str


def world_at_v1(
    *,
    executors: int,
    shards: int,
    policy: Policy | None = None,
    heavy_loads: dict[str, float] | None = None,
) -> World:
    """A settled world at version v1. Each shard that is not in `heavy_loads` has a load of 1."""
    loads = heavy_loads or {}
    world = World(
        executors=executors,
        shards=shards,
        policy=policy or fast_balancing_policy(),
        load_of=lambda key: loads.get(key, 1.0),
    )
    for executor in world.executors.values():
        executor.version = "v1"
    world.run_until_settled()
    # Run until loads are known and, if balancing is on, the first passes are done.
    return world.run_for(seconds=1 if policy is NO_BALANCING else 15)


def shut_down_gracefully(world: World, name: str, *, back_within_s: float) -> None:
    """Announce a shutdown, and leave. With `back_within_s` of 0, hand off the shards first."""
    world.executors[name].announce_leaving(back_within_s)
    world.run_for(seconds=1)
    if back_within_s == 0:
        world.run_until(lambda w: not w.keys_owned_by(name), within_s=30)
    world.stop_and_leave(name)


def restart_gracefully(
    world: World, name: str, *, version: str, back_within_s: float, down_s: float
) -> None:
    """Shut an executor down, start it again after `down_s`, and wait until it has joined."""
    shut_down_gracefully(world, name, back_within_s=back_within_s)
    world.run_for(down_s)
    world.executors[name].start_again(version)
    world.run_until(lambda w: name in w.namespace.executors, within_s=5)


def moves_since(world: World, since: float) -> list[Move]:
    """Each time after `since` that a shard went to another executor than its previous owner."""
    previous_owners: dict[str, str] = {}
    moves: list[Move] = []
    for at, key, owner in world.owner_changes:
        if owner is None:
            continue
        source = previous_owners.get(key, owner)
        if at > since and source != owner:
            moves.append(Move(key, source, target=owner))
        previous_owners[key] = owner
    return moves
