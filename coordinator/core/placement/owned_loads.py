"""Counts moving shards at their present owners, where operators see them run.

The planner's totals count a shard at its next owner from the start of its handoff. Correcting them
reads only the open handoffs, where a second total would read every shard.
"""

from collections.abc import Mapping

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
