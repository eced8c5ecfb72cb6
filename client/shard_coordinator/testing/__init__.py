"""Deterministic test tools for services built on the kit.

    LocalCluster   an in-process coordinator with virtual time and fault injection
    private_node   a temporary node on real time, for synchronous tests such as `TestClient`'s
    freeze         a router with a fixed placement, for code that only looks up owners
    LoneShard      a shard handle without an executor, for calling callbacks directly

In pytest, the `shard_cluster` fixture is a `LocalCluster`, and the mark of the same name sets its
arguments. Elsewhere, use `async with LocalCluster() as cluster`. The `shard_node` fixture is a
`private_node`. Only these two need the `server` extra.
"""

from shard_coordinator.testing.cluster import LocalCluster
from shard_coordinator.testing.frozen import FrozenRouter, LoneShard, freeze
from shard_coordinator.testing.private import private_node
from shard_coordinator.testing.virtual_time import TimeLimitReached

__all__ = [
    "FrozenRouter",
    "LocalCluster",
    "LoneShard",
    "TimeLimitReached",
    "freeze",
    "private_node",
]
