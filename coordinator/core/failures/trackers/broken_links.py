"""Decides which workers cannot reach each other.

A worker reports every other one that does not respond, also if that one is busy, frozen or dead. A
report is confirmed only once both have sent timely heartbeats while the failure lasted.

A late heartbeat of either worker, or one that reports a lagging event loop, starts that check
again. Pairs with a silent or leaving worker do not count.
"""

from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState

RESPONSE_S: Final = 2.0
"""The time that a running worker gets to respond to another, which probes it every second."""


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
