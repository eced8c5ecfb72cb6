"""Times the first arrival of an executor, which may be long after its namespace was created.

A standby cluster exists while another cluster still renews leases. Those end one lease after the
first executor has been sent here. A new namespace to which only new processes come does not wait.
"""

from math import inf

from coordinator.core.model.events import EventKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


class FirstArrival:
    """When the first executor came to a namespace that had none."""

    def __init__(self, namespace: NamespaceState) -> None:
        self.joined_at: float | None = None
        """When this leader saw the first executor after a time without any."""
        self.needs_floor = False
        """Whether executors are coming from a cluster that may have issued higher epochs."""
        self._is_awaited = not namespace.executors
        self._turned_away_at = -inf
        self._lease_s = 0.0

    def observe(self, namespace: NamespaceState, now: float) -> None:
        """Follow the executors of a namespace."""
        if namespace.executors:
            self._turned_away_at, self._lease_s = -inf, 0.0
            if self._is_awaited:
                self.joined_at = now
        self._is_awaited = not namespace.executors

    def earlier_lease(self, namespace: NamespaceState, heartbeat: Heartbeat) -> tuple[float, float]:
        """The latest start and the length of another cluster's leases; -inf if it granted none.

        This covers an executor that comes after the claim window has closed without any.
        """
        if namespace.executors or namespace.info.window is not None:
            return -inf, 0.0
        is_survivor = not heartbeat.joining and heartbeat.lease_s > 0.0
        if is_survivor or (not namespace.closed and was_restored(namespace)):
            # If none joined after an earlier wait, that was not the move to this cluster.
            if heartbeat.received_at > self._turned_away_at + 2.0 * self._lease_s:
                self._turned_away_at, self.needs_floor = heartbeat.received_at, True
            self._lease_s = max(self._lease_s, heartbeat.lease_s, namespace.info.lease_bound_s)
        return self._turned_away_at, self._lease_s


def was_restored(namespace: NamespaceState) -> bool:
    """Whether the retained events include a restore. Without executors, few events displace it."""
    return any(event.kind is EventKind.RESTORE_ENDED for event in namespace.events.kept())
