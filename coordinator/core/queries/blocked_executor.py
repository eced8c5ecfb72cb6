"""Tells whether the executor that the last pass could not relieve still needs relief.

A pass can be minutes old, and it counts a moving shard at its next owner. After a drain has begun,
it may thus name an executor that operators see as the coldest.
"""

from typing import Final

from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.planner import BlockedExecutor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

_ROUNDING: Final = 0.999


def blocked_executor(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet
) -> BlockedExecutor | None:
    """The last pass's blocked executor, unless it is gone, drained, or below its pool's mean."""
    last = soft.balancer.last_pass
    if last is None or last.plan is None or (blocked := last.plan.blocked) is None:
        return None
    source = next((one for one in fleet.executors if one.name == blocked.executor), None)
    record = namespace.executors.get(blocked.executor)
    if source is None or record is None or namespace.drain_of(record) is not None:
        return None
    weights = fleet.weights(by_count=last.is_by_count)
    pool = [
        one for one in fleet.executors if one is source or (one.is_open and one.pool == source.pool)
    ]
    mean = sum(weights[one.name] for one in pool) / sum(one.capacity for one in pool)
    arriving = sum(
        1.0 if last.is_by_count else soft.load_of(namespace.shards[key], fleet.mean)
        for key in namespace.incoming(source.name)
    )
    is_hot = (weights[source.name] - arriving) / source.capacity >= _ROUNDING * mean
    return blocked if is_hot else None
