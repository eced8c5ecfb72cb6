"""Decides how long a namespace may go without a turn, if nothing wakes it and nothing is due.

Most heartbeats do not wake the controller, so this is how long their reports can wait. The
controller knows the common deadlines, such as the ends of leases and of operator actions. The many
timers of failures and placement are only checked in each turn, so a namespace keeps frequent turns
while any of them may be running.

A turn comes every second for up to 200 namespaces, and less often for quiet ones among more, or
without executors.
"""

from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

IDLE_S: Final = 1.0
"""The time between turns in a small cluster, and while a timer may be running."""

IDLE_TURNS_PER_S: Final = 200
"""With more namespaces than this, the time grows in proportion."""

UNUSED_S: Final = 30.0
"""The time for a namespace without executors, which gets no reports. A join wakes it."""


def idle_s(namespace: NamespaceState, soft: SoftState, namespaces: int) -> float:
    """The longest time until the namespace's next turn, in a cluster with this many."""
    wait_s = namespaces / IDLE_TURNS_PER_S if namespace.executors else UNUSED_S
    return IDLE_S if wait_s <= IDLE_S or _may_have_timers(namespace, soft) else wait_s


def _may_have_timers(namespace: NamespaceState, soft: SoftState) -> bool:
    if namespace.strikes.auto_parked or any(soft.exclusions.rows.values()):
        return True
    # Without executors, the other states can last for ever, and no timer could act on them.
    return bool(namespace.executors) and (_is_placing(namespace) or _has_faults(namespace, soft))


def _is_placing(namespace: NamespaceState) -> bool:
    """Whether shards move, or may be waiting to be assigned or moved."""
    return bool(
        namespace.unassigned_count
        or namespace.in_flight
        or namespace.drains
        or namespace.misplaced
        or namespace.has_limits
    )


def _has_faults(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether the leader knows of a fault. A new one is noticed only in the next turn."""
    return bool(
        namespace.info.mass_failure
        or namespace.strikes
        or soft.tasks.executors
        or soft.traffic.has_failures
        or soft.ports.doubts
        or soft.health_checks.failing
        or len(soft.strays)
    )
