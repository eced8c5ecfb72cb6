"""Tracks joins, deploys and restarts of executors."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from coordinator.core.commands import Outcome, Reason, Refused
from coordinator.core.failures.trackers.successions import Successions
from coordinator.core.model.types import CloseCause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.deploys.fleet_restart import (
    COMPLETE_AFTER_S,
    POSTPONED_MAX_S,
    SETTLE_S,
    FleetRestart,
)
from coordinator.core.tracking.deploys.progress import DeployTracker
from coordinator.core.tracking.roster import Roster

_LIMIT_REASONS: Final = (Reason.CLUSTER_FULL, Reason.QUOTA_EXCEEDED, Reason.CONFLICT)
"""Why a valid join is refused. A conflict means that it needs a format that a node lacks."""


class RefusedJoin(NamedTuple):
    """An executor that the cluster did not admit."""

    executor: str
    why: str
    at: float


@dataclass(slots=True)
class RolloutTracker:
    """When this leader first saw each executor, version and reservation of one namespace."""

    roster: Roster
    successions: Successions
    first_join_at: float
    """When the first executor joined, or the start of the term if that is later."""
    last_join_at: float
    arrivals: dict[tuple[str, str], float | None] = field(default_factory=dict)
    """By (executor, incarnation): the join time of a newcomer, or None for other executors."""
    settled_at: float = -inf
    """`SETTLE_S` after the last departure. Until then, a deploy may be about to continue."""
    unsettled_since: float = -inf
    """When the latest series of departures began."""
    size_before_leaving: int | None = None
    """The fleet's size at `unsettled_since`, if it had run shards and all have left cleanly."""
    has_run_shards: bool = False
    has_newcomer: bool = False
    """Whether a newcomer has joined for which no balancing pass was scheduled yet."""
    deploy: DeployTracker = field(default_factory=DeployTracker)
    away_since: dict[tuple[str, str], float] = field(default_factory=dict)
    """By (executor, incarnation): when its shards were reserved for its return."""
    refused_join: RefusedJoin | None = None
    """The latest refusal, unless that executor has joined since."""
    restart: FleetRestart | None = None
    """Tracked only under a policy whose balancer would not fill a restarted executor."""

    def record_join(self, executor: str, outcome: Outcome, now: float) -> None:
        """Record the outcome of an attempt to join."""
        if isinstance(outcome, Refused) and outcome.reason in _LIMIT_REASONS:
            self.refused_join = RefusedJoin(executor, outcome.detail, now)
        elif self.refused_join is not None and self.refused_join.executor == executor:
            self.refused_join = None

    def record_arrivals(self, namespace: NamespaceState, now: float) -> None:
        """Record joins and departures. A newcomer joins empty while others own shards.

        There are no newcomers before the first assignment or during a claim window. A new leader
        treats every empty executor as a newcomer.
        """
        has_owners = namespace.has_owners or bool(namespace.reservations)
        self.has_run_shards |= has_owners
        may_be_new = has_owners and namespace.info.window is None
        present = self.roster.refreshed(namespace).present
        if present == [*self.arrivals]:  # the common case
            return
        known, self.arrivals = self.arrivals, {}
        if not known:
            self.first_join_at = now
        for name in present:
            if name in known:
                self.arrivals[name] = known[name]
            else:
                self.last_join_at = now
                self.arrivals[name] = now if may_be_new and not namespace.owned(name[0]) else None
                self.has_newcomer |= self.arrivals[name] is not None
        joined = [namespace.executors[name[0]] for name in present if name not in known]
        self.successions.record_joins(namespace, joined, now)
        for name in known.keys() - self.arrivals.keys():
            self._record_departure(namespace.closed.get(name), len(known), now)

    def _record_departure(self, cause: CloseCause | None, fleet_size: int, now: float) -> None:
        if now >= self.settled_at:
            self.unsettled_since, self.size_before_leaving = now, fleet_size
        if cause is not CloseCause.LEFT or not self.has_run_shards:
            self.size_before_leaving = None
        # An executor in a restart loop must not keep the others empty for good.
        if now < self.unsettled_since + POSTPONED_MAX_S:
            self.settled_at = now + SETTLE_S

    def has_returned(self, namespace: NamespaceState) -> bool:
        """Whether a fleet that recently left cleanly has its former size again."""
        is_recent = self.last_join_at < self.unsettled_since + COMPLETE_AFTER_S
        if self.size_before_leaving is None or not is_recent:
            return False
        executors = self.roster.refreshed(namespace).executors.values()
        return sum(executor.is_open for executor in executors) >= self.size_before_leaving

    def record_reservations(self, namespace: NamespaceState, now: float) -> None:
        """Start timers for new reservations and drop those that ended."""
        known = {
            (name, reservation.incarnation) for name, reservation in namespace.reservations.items()
        }
        for ended in [away for away in self.away_since if away not in known]:
            del self.away_since[ended]
        for name, reservation in namespace.reservations.items():
            self.away_since.setdefault((name, reservation.incarnation), now)

    def backdate_reservation(self, away: tuple[str, str], since: float) -> None:
        """Start the timer of an (executor, incarnation)'s reservation before this term."""
        self.away_since[away] = since

    def backdate_joins(self, joined_at: Collection[float]) -> None:
        """Take the first and the last join from times that were measured before this term."""
        self.first_join_at, self.last_join_at = min(joined_at), max(joined_at)

    def record_versions(self, namespace: NamespaceState, now: float) -> None:
        """Follow the progress of a deploy."""
        newest, hold_s = namespace.info.newest_version, namespace.info.policy.mixed_version_hold_s
        self.deploy.observe(self._count_versions(namespace), newest, hold_s, now)

    def is_mixed(self, namespace: NamespaceState, now: float) -> bool:
        """Whether a deploy is in progress: versions differ, and it has advanced recently."""
        hold_s = namespace.info.policy.mixed_version_hold_s
        return self.deploy.is_deploying(self._count_versions(namespace), hold_s, now)

    def newcomers_after(self, at: float) -> list[str]:
        """The executors that joined without shards after this time."""
        joins = self.arrivals.items()
        return [name for (name, _), joined_at in joins if joined_at is not None and joined_at > at]

    def is_restarting(self, now: float) -> bool:
        """Whether balancing must wait, because restarted executors are about to get shards."""
        restart = self.restart
        if restart is None:
            return False
        return restart.is_giving_back or (restart.awaits_refill and now < restart.refill_at)

    def add_pause(self, gap_s: float) -> None:
        """Extend every reservation by the length of a leader stall."""
        for name in self.away_since:
            self.away_since[name] += gap_s

    def _count_versions(self, namespace: NamespaceState) -> Counter[str]:
        """The number of executors of each declared version, including those that will return."""
        counts = self.roster.refreshed(namespace).versions.copy()
        for name, reservation in namespace.reservations.items():
            counts[reservation.version] += name not in namespace.executors
        del counts[""]
        return counts
