"""Makes the first executor of an empty namespace wait if it may come from another cluster.

An operator can move an application to a standby cluster, whose namespace was created or restored
long before. The old cluster may still have granted leases to executors that have not moved yet. If
the standby assigned shards at once, a shard could run in both clusters.

The standby therefore waits for one lease, counted from when the first executor contacts it. It does
so only if that executor reports an earlier lease, or if the namespace was restored from a backup.
New processes that join a new namespace do not wait.
"""

from math import inf

from coordinator.core.model.events import EventKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


class FirstArrival:
    """Remembers when the first executor contacted a namespace that had no executors."""

    def __init__(self, namespace: NamespaceState) -> None:
        self.joined_at: float | None = None
        """When this leader last saw the namespace go from no executors to at least one."""
        self.needs_floor = False
        """Whether the leader must raise its epoch counter, because the executors come from a
        cluster that may have issued higher epochs."""
        self._is_awaited = not namespace.has_executors
        self._turned_away_at = -inf
        self._lease_s = 0.0

    def observe(self, namespace: NamespaceState, now: float) -> None:
        """Note whether the namespace has executors now, and when the first of them joined."""
        if has_executors := namespace.has_executors:
            self._turned_away_at, self._lease_s = -inf, 0.0
            if self._is_awaited:
                self.joined_at = now
        self._is_awaited = not has_executors

    def earlier_lease(self, namespace: NamespaceState, heartbeat: Heartbeat) -> tuple[float, float]:
        """Return the start and length of the last lease that another cluster may have granted.

        The caller refuses joins until that lease has ended. The start is -inf if there is no reason
        to wait. That includes the time of the claim window, which does its own waiting.
        """
        if namespace.executors or namespace.info.window is not None:
            return -inf, 0.0
        is_survivor = not heartbeat.body.joining and heartbeat.lease_s > 0.0
        if is_survivor or (not namespace.closed and was_restored(namespace)):
            # If no executor joined after an earlier wait, the application did not move then.
            # The old cluster may have renewed leases since, so the wait starts again.
            if heartbeat.received_at > self._turned_away_at + 2.0 * self._lease_s:
                self._turned_away_at, self.needs_floor = heartbeat.received_at, True
            self._lease_s = max(self._lease_s, heartbeat.lease_s, namespace.info.lease_bound_s)
        return self._turned_away_at, self._lease_s


def was_restored(namespace: NamespaceState) -> bool:
    """Whether the namespace was restored from a backup.

    Before format 7, only the event log shows that. It drops old events, but a namespace without
    executors has few new ones.
    """
    if namespace.info.standby_epoch:
        return True
    return any(event.kind is EventKind.RESTORE_ENDED for event in namespace.events.kept())
