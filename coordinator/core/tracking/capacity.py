"""Decides whether executors' capacities are known, and which executors are saturated."""

from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.overload import FULL_RATIO, Usage
from coordinator.core.tracking.soft_state import SoftState

BACKLOG_MAX: Final = 1e12
"""Backlogs are clamped, so that one absurd value leaves no error in their running sum."""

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
    """Whether the executor has no time left, lags, has a lasting backlog or is at capacity."""
    overload = soft.overloads.executors.get(executor)
    if soft.loads.is_saturated(executor) or (overload is not None and overload.is_lasting):
        return True
    recent = soft.loads.recent(executor) if namespace.owned(executor) else None
    if recent is None or not has_known_capacity(namespace, soft, executor):
        return False
    full = max(1.0, namespace.info.policy.balancer.high_mark or 0.0)
    return recent.total >= FULL_RATIO * full * namespace.executors[executor].profile.capacity


def record_utilisation(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> None:
    """Record whether the executor has time left, if it says what a move costs."""
    name, signals, capacity = heartbeat.executor, heartbeat.process, heartbeat.profile.capacity
    if signals is None or signals.move_pause_s is None:
        return
    policy, shards = namespace.info.policy, len(namespace.owned(name))
    used, high_mark = signals.busy_ratio or 0.0, policy.balancer.high_mark
    # A recorder's default capacity is no limit: threads may use several cores.
    is_default = signals.busy_ratio is not None and capacity == 1.0
    if shards and not is_default and (heartbeat.declares_capacity or high_mark):
        used = max(used, soft.loads.latest(name) / (capacity * max(1.0, high_mark or 0.0)))
    backlog = min(signals.backlog, BACKLOG_MAX) if signals.backlog else 0.0
    usage = Usage(min(used, 1.0), backlog, signals.move_pause_s, shards)
    soft.overloads.observe(name, usage, heartbeat.received_at, policy.heartbeat_interval_s)
