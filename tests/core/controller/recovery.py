"""Setup that the tests of claim windows and of recovery from lost state share.

`World` runs the real controller against simulated executors in virtual time. It is *settled* when
every shard runs and no handoff is open.
"""

from coordinator.core.model.types import NamespaceKind
from coordinator.core.tracking.heartbeat import Heartbeat
from tests.core.command_builders import AT_MS
from tests.core.controller_world import LEASE_EXPIRY_S, NO_BALANCING, World
from tests.core.heartbeat_fields import with_fields
from tests.core.heartbeats import build_heartbeat

CLAIM_WINDOW_S = LEASE_EXPIRY_S
"""A claim window lasts until any lease that was granted before it has expired."""


def settled_world(
    *, executors: int = 4, shards: int = 16, kind: NamespaceKind = NamespaceKind.FIXED
) -> World:
    """A world without balancing, in which every executor has reported its running shards."""
    world = World(executors=executors, shards=shards, policy=NO_BALANCING, kind=kind)
    world.run_until_settled(within_s=20)
    return world.run_for(seconds=3)  # time for another heartbeat from each executor


def is_window_closed(world: World) -> bool:
    return world.namespace.info.window is None


def is_recovered(world: World) -> bool:
    return is_window_closed(world) and world.is_settled()


def heartbeat_with_report(executor: str = "e1", **changes: object) -> Heartbeat:
    """A heartbeat that lists the executor's running shards: none, unless `shards` is given.

    Its wall time is a realistic one, because that limits the epochs that it may claim.
    """
    fields = {"shards": {}, "at_ms": AT_MS} | changes
    return with_fields(build_heartbeat(executor), **fields)
