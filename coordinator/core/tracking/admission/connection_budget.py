"""Divides a node's connections among heartbeats, long polls and operators.

A *reserve* holds no lasting connections or long polls, and executors and routers get only half of
it. No fleet can therefore hold the connections that operators need. A new connection beyond the
limit replaces one that has been idle for longer than any heartbeat interval, or else serves one
request in the reserve. A full leader with followers leaves one connection for each executor's
heartbeats.
"""

from dataclasses import dataclass
from typing import Final

from coordinator.core.state_machine import ClusterState

RESERVE_RATIO: Final = 1 / 16
RESERVE_MAX: Final = 256
CONNECTIONS_PER_EXECUTOR: Final = 1.5
"""The leader's share: one for heartbeats, and half of the polls while a third node is down."""
UNUSED_MIN_S: Final = 2.5
_UNUSED_INTERVALS: Final = 1.25


@dataclass(slots=True)
class ConnectionBudget:
    """One node's limits on connections, and their current use.

    A *kept* connection stays open between requests. The others form the *reserve*: each serves one
    request, which may not be a long poll, so the reserve cannot stay full.
    """

    total: int
    watch_waiters: int
    kept: int = 0
    polls: int = 0
    fleet_in_reserve: int = 0
    """The requests of executors and routers that the reserve is serving."""

    @property
    def reserve(self) -> int:
        """How many connections are never kept."""
        return min(int(self.total * RESERVE_RATIO), RESERVE_MAX)

    @property
    def kept_max(self) -> int:
        """How many connections may be kept."""
        return self.total - self.reserve

    @property
    def polls_max(self) -> int:
        """How many long polls may be open."""
        return min(self.watch_waiters, self.kept_max)

    @property
    def can_keep(self) -> bool:
        """Whether another connection may be kept."""
        return self.kept < self.kept_max

    @property
    def can_lend_reserve(self) -> bool:
        """Whether an executor or router may use the reserve. Half of it is for operators alone."""
        return self.fleet_in_reserve < self.reserve // 2

    def fits_fleet(self, executors: int) -> bool:
        """Whether this node has the connections to lead so many executors."""
        return executors * CONNECTIONS_PER_EXECUTOR <= self.total

    def fits_poll_on_leader(self, state: ClusterState) -> bool:
        """Whether another poll leaves a connection for each executor's heartbeats.

        If other clients have filled the node, polls stay: those clients would take their place.
        """
        if self.can_keep:
            return True
        executors = sum(len(namespace.executors) for namespace in state.namespaces.values())
        return self.polls + executors < self.kept_max


def unused_after_s(state: ClusterState) -> float:
    """Return the idle time which shows that no executor needs a connection for its heartbeats."""
    intervals_s = (one.info.policy.heartbeat_interval_s for one in state.namespaces.values())
    return max(UNUSED_MIN_S, _UNUSED_INTERVALS * max(intervals_s, default=0.0))
