"""Decides which workers cannot reach each other.

A worker reports every other one that does not respond, also if that one is busy, frozen or dead. A
report is confirmed only once both have sent timely heartbeats while the failure lasted.

A late heartbeat of either worker, or one that reports a lagging event loop, starts that check
again. Pairs with a silent or leaving worker do not count.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

RESPONSE_S: Final = 2.0
"""The time that a running worker gets to respond to another, which probes it every second."""
LATE_S: Final = 1.0
"""A heartbeat this late, or with this much event loop lag, shows that its worker is busy."""


@dataclass(slots=True)
class LinkFailure:
    """An uninterrupted period in which one worker got no response from another, the target."""

    first_reported_at: float
    began_at: float
    """The earliest estimate. A delayed heartbeat gives a later one."""
    target_incarnation: str
    target_ran_at: float | None = None
    """The time of a heartbeat which shows that the target was running during the failure."""
    is_confirmed: bool = False

    def is_continued_by(self, began_at: float, target_incarnation: str) -> bool:
        """Whether a later report is about this failure, and not about a new one."""
        was_interrupted = began_at > self.first_reported_at
        return not was_interrupted and target_incarnation == self.target_incarnation

    def extend(
        self, began_at: float, age_s: float, *, target_heard_at: float, both_timely_since: float
    ) -> None:
        """Add a later report. Confirm the failure if the target has had time to respond.

        That takes two of the target's heartbeats: one during the failure, and a later one which
        shows that it kept running. If either worker is late meanwhile, the count begins again.
        """
        self.began_at = min(self.began_at, began_at)
        if self.target_ran_at is None or self.target_ran_at < both_timely_since:
            is_during_failure = target_heard_at > self.first_reported_at
            self.target_ran_at = target_heard_at if is_during_failure else None
            return
        kept_running = target_heard_at > self.target_ran_at
        failed_until = self.began_at + age_s
        if kept_running and failed_until >= self.target_ran_at + RESPONSE_S:
            self.is_confirmed = True


@dataclass(slots=True)
class Peer:
    """A worker that reports others or is reported, and how regularly it sends heartbeats."""

    incarnation: str
    heard_at: float
    timely_since: float
    """All heartbeats after this time were on time."""
    failures: dict[str, LinkFailure] = field(default_factory=dict)
    """By the name of the worker that this one cannot reach."""

    @staticmethod
    def after(namespace: NamespaceState, heartbeat: Heartbeat, peer: Peer | None) -> Peer:
        """Return the heartbeat's sender: `peer`, unless that is an earlier incarnation."""
        body, at = heartbeat.body, heartbeat.received_at
        if peer is None or peer.incarnation != body.incarnation:
            return Peer(body.incarnation, heard_at=at, timely_since=at)
        delay_s = at - peer.heard_at - namespace.info.policy.heartbeat_interval_s
        lag_s = body.process.event_loop_lag_s if body.process else None
        if max(delay_s, lag_s or 0.0) >= LATE_S:
            peer.timely_since = at
        peer.heard_at = at
        return peer

    def record_failures(
        self, ages: Mapping[str, float], find: Callable[[str], Peer | None]
    ) -> None:
        """Record for how many seconds its newest heartbeat says that each worker has failed."""
        self.failures = {
            name: self._updated_failure(name, target, age_s)
            for name, age_s in ages.items()
            if (target := find(name)) is not None and target is not self
        }

    def _updated_failure(self, name: str, target: Peer, age_s: float) -> LinkFailure:
        failure, began_at = self.failures.get(name), self.heard_at - age_s
        if failure is None or not failure.is_continued_by(began_at, target.incarnation):
            return LinkFailure(self.heard_at, began_at, target.incarnation)
        failure.extend(
            began_at,
            age_s,
            target_heard_at=target.heard_at,
            both_timely_since=max(self.timely_since, target.timely_since),
        )
        return failure


def round_scale(namespace: NamespaceState) -> float:
    """The time in which every worker probes the others and reports, in `RESPONSE_S`."""
    return max(namespace.info.policy.heartbeat_interval_s / RESPONSE_S, 1.0)


class BrokenPairs:
    """The confirmed pairs of workers that cannot reach each other."""

    def __init__(self) -> None:
        self.pairs: frozenset[Pair] = frozenset()
        self.targets: dict[str, list[str]] = {}
        """By worker, those that it cannot reach."""
        self.reporters: dict[str, list[str]] = {}
        """By worker, those that cannot reach it."""
        self.closed_ports: set[str] = set()
        """The workers among those whose port for calls is the one that others cannot reach."""
        self.grown_at = -inf
        """When a pair was last added."""
        self.waiting_since: float | None = None
        """Since when more workers should be cut off, while the pairs have not settled."""
        self.is_too_wide = False
        """Whether too many workers would have to be cut off."""
        self.next_at = -inf

    def record(self, pairs: frozenset[Pair], now: float) -> None:
        """Replace the pairs."""
        if pairs == self.pairs:
            return
        if not pairs <= self.pairs:
            self.grown_at = now
        self.pairs, self.targets, self.reporters = pairs, {}, {}
        for reporter, target in pairs:
            self.targets.setdefault(reporter, []).append(target)
            self.reporters.setdefault(target, []).append(reporter)
