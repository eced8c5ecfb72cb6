"""Builds the heartbeats that the balancer's trackers read."""

from coordinator.core.model.types import ExecutorProfile
from tests.core.heartbeat_fields import new_heartbeat


def heartbeat(received_at=0.1, executor="e1", **fields):
    return new_heartbeat(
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
