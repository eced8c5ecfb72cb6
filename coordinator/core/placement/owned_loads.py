"""Counts moving shards at their present owners, where operators see them run.

The planner's totals count a shard at its next owner from the start of its handoff. Correcting them
reads only the open handoffs, where a second total would read every shard.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from coordinator.core.planner import PlanExecutor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def owned_loads(
    namespace: NamespaceState, soft: SoftState, loads: Mapping[str, float]
) -> dict[str, float]:
    """Convert some executors' loads after the open handoffs to those of what they own now."""
    owned = dict(loads)
    moving = [one for one in namespace.shards.get_all(namespace.in_flight) if one.target]
    mean = soft.loads.mean() if any(soft.loads.smoothed(one.key) is None for one in moving) else 0.0
    for shard in moving:
        for name, sign in ((shard.executor, 1), (shard.target, -1)):
            if name in owned:
                owned[name] += sign * soft.load_of(shard, mean)
    # Subtracting leaves rounding errors.
    return {name: max(0.0, load) if namespace.owned(name) else 0.0 for name, load in owned.items()}


def with_loaded_open(
    namespace: NamespaceState,
    soft: SoftState,
    executors: Iterable[PlanExecutor],
    loads: Mapping[str, float],
) -> list[PlanExecutor]:
    """The executors over which a chart bounds the balance: also closed ones that still run load.

    They count toward the hottest and the mean. Without them, the best possible would be worse than
    the present during every drain.
    """
    owned = owned_loads(namespace, soft, loads)
    return [
        replace(one, is_open=True) if not one.is_open and owned[one.name] > 0.0 else one
        for one in executors
    ]
