"""Builders for heartbeats and for the soft state of a new leader.

Tests of the controller use them to supply single heartbeats, without simulating executors.

`NOW` is the leader's monotonic time in seconds, and `AT_MS` its wall time in milliseconds. This
`AT_MS` is an arbitrary small number, and differs from the realistic one in `command_builders`.
"""

from coordinator.core import commands
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core.builders import apply_ok, namespace_of
from tests.core.command_builders import executor_profile
from tests.core.controller_world import ReportedShard
from tests.core.heartbeat_fields import new_heartbeat, with_fields

NOW = 1000.0
AT_MS = 5_000


def new_soft_state(state: ClusterState) -> SoftState:
    """The soft state of a leader that was elected at `NOW`."""
    return SoftState(namespace_of(state), NOW)


def build_heartbeat(executor: str = "e1", sequence: int = 1, **changes: object) -> Heartbeat:
    """A heartbeat of the executor's first incarnation, by default without a shard report.

    `changes` are fields of `Heartbeat` or of its body.
    """
    first = new_heartbeat(
        executor=executor,
        incarnation=f"{executor}-1",
        sequence=sequence,
        joining=False,
        profile=executor_profile(executor),
        shards=None,
        received_at=NOW,
        at_ms=AT_MS,
    )
    return with_fields(first, **changes)


def force_recovery(state: ClusterState) -> ClusterState:
    """Open a claim window over existing assignments, as a forced recovery does.

    An operator forces a recovery when the other nodes are lost for good. The cluster then gets a
    new ID, and new epochs of at least `epoch_base`.
    """
    force = commands.ForceNewCluster(
        cluster_id="c2", former_id="cluster", epoch_base=1 << 40, at_ms=AT_MS
    )
    apply_ok(state, force)
    return state


def reported_loads(loads: dict[str, float | None]) -> dict[str, ReportedShard]:
    """The `shards` of a heartbeat that reports these loads by shard key, each with epoch 1."""
    return {key: ReportedShard(epoch=1, load=load) for key, load in loads.items()}


def reported_epochs(epochs: dict[str, int]) -> dict[str, ReportedShard]:
    """The `shards` of a heartbeat that reports these epochs by shard key, without loads."""
    return {key: ReportedShard(epoch=epoch, load=None) for key, epoch in epochs.items()}
