"""Decides whether executors' capacities are known, and which executors are saturated."""

from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SATURATED_RATIO: Final = 0.95
"""Utilisation that counts as saturated. A capped load, such as CPU, reads just under capacity."""

UNIT_LOAD_MAX: Final = 1.5
"""The highest mean executor load at which a reported capacity of 1 is trusted. The 0.1.0 kit sends
that capacity even if its user gave none, and higher loads are evidently in another unit."""


def has_known_capacity(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the executor's capacity is in the unit of its loads, not just the default 1."""
    return (
        (executor in soft.reports.declared_capacity and soft.loads.recent_mean() <= UNIT_LOAD_MAX)
        or namespace.executors[executor].profile.capacity != 1.0
        or namespace.info.policy.balancer.high_mark is not None
    )


def has_known_capacities(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether capacity is known for at least one executor and for all that report load."""
    without = [
        name for name in namespace.executors if not has_known_capacity(namespace, soft, name)
    ]
    return len(without) < len(namespace.executors) and not any(map(soft.loads.recent, without))


def is_saturated(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the executor reports event loop lag, a lasting backlog or load at capacity."""
    if soft.loads.is_saturated(executor):
        return True
    recent = soft.loads.recent(executor) if namespace.owned(executor) else None
    if recent is None or not has_known_capacity(namespace, soft, executor):
        return False
    full = max(1.0, namespace.info.policy.balancer.high_mark or 0.0)
    return recent.total >= SATURATED_RATIO * full * namespace.executors[executor].profile.capacity
