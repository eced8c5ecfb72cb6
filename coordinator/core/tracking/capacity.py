"""Reads how full an executor is from its loads, its capacity and the signals of its process.

- `record_utilisation` passes each heartbeat to balancing/overload.py, which times a relief.
- `is_saturated` is what statuses and alerts show. It includes weaker signs, such as a lagging
  event loop on an executor that still has time left.

Both compare loads with a capacity only if it is *known*, which means that it is in their unit.
"""

from typing import Final

from coordinator.core.balancing.trackers.overload import FULL_RATIO, Usage
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.soft_state import SoftState

BACKLOG_MAX: Final = 1e12
"""Backlogs are clamped, so that one absurd value leaves no error in their running sum."""

UNIT_LOAD_MAX: Final = 1.5
"""The highest mean executor load at which a reported capacity of 1 is trusted. Some clients send
that capacity even if their user gave none, and higher loads are evidently in another unit."""


def has_known_capacity(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the executor's capacity is in the unit of its loads, not just the default 1."""
    return (
        namespace.executors[executor].profile.capacity != 1.0
        or namespace.info.policy.balancer.high_mark is not None
        or (
            executor in soft.reports.declared_capacity and soft.loads.recent_mean() <= UNIT_LOAD_MAX
        )
    )


def has_known_capacities(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether capacity is known for at least one executor and for all that report load."""
    without = [
        name for name in namespace.executors if not has_known_capacity(namespace, soft, name)
    ]
    return len(without) < len(namespace.executors) and not any(map(soft.loads.recent, without))


def has_default_slots(soft: SoftState, executor: str) -> bool:
    """Whether the executor's only capacity is its number of slots for scheduled jobs.

    That is good for balancing and for display. But the user has not asked for such a limit, and
    runs beyond it only wait, so it neither refuses a drain nor fails a check.
    """
    process = soft.loads.process(executor)
    return process is not None and process.job_slots > 0


def is_saturated(namespace: NamespaceState, soft: SoftState, executor: str) -> bool:
    """Whether the executor has no time left, lags, has a lasting backlog or is at capacity."""
    overload = soft.overloads.measured(executor)
    if overload is not None and overload.is_lasting:
        return True
    return _seems_full(namespace, soft, executor)


def _seems_full(
    namespace: NamespaceState, soft: SoftState, executor: str, latest: float = 0.0
) -> bool:
    """Judge without a measure of time: by lag, by backlog, or by the recent or `latest` load."""
    if soft.loads.is_saturated(executor):
        return True
    recent = soft.loads.recent(executor)
    if recent is None:
        return False
    capacity, load = namespace.executors[executor].profile.capacity, max(recent.total, latest)
    return (
        load >= FULL_RATIO * full_load(namespace, capacity)
        and bool(namespace.owned(executor))
        and has_known_capacity(namespace, soft, executor)
    )


def recent_utilisation(namespace: NamespaceState, soft: SoftState, executor: str) -> float:
    """The part of its time or capacity that the executor uses. 0 if nothing shows a limit."""
    if (overload := soft.overloads.measured(executor)) is not None:
        return overload.used
    if _seems_full(namespace, soft, executor):
        return 1.0
    recent = soft.loads.recent(executor)
    if recent is None or not has_known_capacity(namespace, soft, executor):
        return 0.0
    return recent.total / full_load(namespace, namespace.executors[executor].profile.capacity)


def full_load(namespace: NamespaceState, capacity: float) -> float:
    """The load at which an executor is full. A high mark above 1 raises it above the capacity."""
    high_mark = namespace.info.policy.balancer.high_mark
    return capacity if high_mark is None else capacity * max(1.0, high_mark)


def record_utilisation(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> None:
    """Tell the overload tracker whether the executor has time left."""
    name = heartbeat.executor
    usage = _measured_usage(namespace, soft, heartbeat)
    if usage is None:
        used = 1.0 if _seems_full(namespace, soft, name, soft.loads.latest(name)) else 0.0
        usage = Usage(used, 0.0, None, len(namespace.owned(name)))
    if namespace.pools.pools:
        usage.pool = namespace.pool_of(namespace.executors[name])
    interval_s = namespace.info.policy.heartbeat_interval_s
    soft.overloads.observe(name, usage, heartbeat.received_at, interval_s)


def _measured_usage(
    namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat
) -> Usage | None:
    """None if the executor does not say what a move costs, or only its lag shows it as full."""
    name, signals, capacity = heartbeat.executor, heartbeat.body.process, heartbeat.profile.capacity
    if signals is None or signals.move_pause_s is None:
        return None
    used, shards = signals.busy_ratio or 0.0, len(namespace.owned(name))
    measures_time = signals.busy_ratio is not None
    has_limit = heartbeat.declares_capacity or namespace.info.policy.balancer.high_mark
    if measures_time and capacity == 1.0:
        has_limit = False  # that is a recorder's default, and threads may use several cores
    if shards and has_limit:
        used = max(used, soft.loads.latest(name) / full_load(namespace, capacity))
    backlog = min(signals.backlog or 0.0, BACKLOG_MAX)
    has_better_sign = measures_time or backlog or used >= FULL_RATIO
    if not has_better_sign and soft.loads.is_saturated(name):
        return None
    return Usage(min(used, 1.0), backlog, signals.move_pause_s, shards)
