"""Builds the heartbeats that the balancer's trackers read."""

from coordinator.core.model.types import ExecutorProfile
from coordinator.core.tracking.heartbeat import Heartbeat


def heartbeat(received_at=0.1, executor="e1", **fields):
    return Heartbeat(
        executor=executor,
        incarnation="i",
        sequence=1,
        joining=False,
        profile=ExecutorProfile(host="h"),
        shards={},
        received_at=received_at,
        at_ms=0,
        **fields,
    )
