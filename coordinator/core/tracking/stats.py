"""Counters and timings of one leader term, for metrics. No decision depends on them."""

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from coordinator.core.histogram import LONG_S, Histogram
from coordinator.core.model.events import StopFailure
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import HandoffStart
from coordinator.core.planner import Plan
from coordinator.core.state.namespace import NamespaceState

HandoffId = tuple[str, int]
"""Shard key and the epoch that is being given up."""

LASTING_SKIPS: Final = frozenset({"off", "paused", "no_executors"})
"""The reasons for skipping a pass that last long enough to invalidate the last plan."""


class HandoffEnd(StrEnum):
    """The outcome of a handoff."""

    ARRIVED = "arrived"
    """The target owns the shard."""
    OTHERWISE = "otherwise"
    """The handoff was aborted, or one of its executors was lost."""


@dataclass(slots=True)
class LeaderStats:
    """One namespace's statistics for the current term."""

    handoffs: Histogram = field(default_factory=lambda: Histogram(LONG_S))
    """Durations of successful handoffs, from commit until the target owns the shard."""
    handoff_ends: dict[HandoffEnd, int] = field(default_factory=dict)
    passes: Histogram = field(default_factory=lambda: Histogram(LONG_S))
    """Durations of passes, including the time between slices."""
    outcomes: dict[str, int] = field(default_factory=dict)
    """The number of passes by stop or skip reason."""
    plan: Plan | None = None
    """The last plan. It survives brief skips, so that one late heartbeat does not reset gauges."""
    is_by_count: bool = False
    """The plan weighs every shard as 1, so its figures are shard counts."""
    blocked: dict[str, int] = field(default_factory=dict)
    """Passes after which the hottest executor could not be relieved, by reason."""
    vacant_since: float | None = None
    """When every shard last had an owner; None if all have one now."""
    unplaced_since: float | None = None
    """Likewise, without the shards that are reserved or wait for a retry after a failure."""
    moves_total: dict[str, int] = field(default_factory=dict)
    ended_total: dict[str, int] = field(default_factory=dict)
    """Shards retired at their owner's request, by cause."""
    ended_early_total: int = 0
    """Those of them that ended before their idle timeout, because their owner lacked memory."""
    failed_stops_total: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(StopFailure, 0)  # an alert needs the first increase
    )
    interrupted_total: int = 0
    """Requests and blocks that executors cut short."""
    expirations_total: int = 0
    crashes_total: int = 0
    """Incarnations that ended without leaving, whether or not a successor took their name."""
    _opened: dict[HandoffId, tuple[float, str]] = field(default_factory=dict)
    _vacant: int = 0
    _vacant_shard_s: float = 0.0
    _updated_at: float = 0.0
    _pass_began_at: float = 0.0

    # -- handoffs ------------------------------------------------------------------------

    def record_handoff(self, namespace: NamespaceState, move: HandoffStart, now: float) -> None:
        """Start timing a committed move if it took effect. It may already be complete."""
        shard = namespace.shards.get(move.key)
        if shard is not None and move.target in (shard.target, shard.executor):
            self._opened.setdefault((move.key, move.epoch), (now, move.target))

    def update_handoffs(
        self, namespace: NamespaceState, open_now: Collection[HandoffId], now: float
    ) -> None:
        """Count the handoffs that ended, and start timing new ones."""
        shards = namespace.shards
        for handoff in [handoff for handoff in self._opened if handoff not in open_now]:
            since, target = self._opened.pop(handoff)
            end = HandoffEnd.OTHERWISE
            if _has_arrived(shards.get(handoff[0]), handoff[1], target):
                end = HandoffEnd.ARRIVED
                self.handoffs.observe(now - since)
            self.handoff_ends[end] = self.handoff_ends.get(end, 0) + 1
        for handoff in open_now:
            if not (shard := shards[handoff[0]]).is_ending:  # it would count as an aborted move
                self._opened.setdefault(handoff, (now, shard.target or ""))

    def restart_handoff(self, shard: Shard, now: float) -> None:
        """Time a handoff from now on, because it has been waiting for running work."""
        self._opened[shard.key, shard.epoch] = (now, shard.target or "")

    def oldest_handoff_s(self, now: float) -> float:
        """The age of the oldest open handoff, as far as this leader knows."""
        return now - min((since for since, _ in self._opened.values()), default=now)

    # -- owners --------------------------------------------------------------------------

    def record_vacant(self, count: int, now: float) -> None:
        """Record the current number of shards without an owner."""
        self._vacant_shard_s = self.vacant_shard_s(now)
        self._updated_at, self._vacant = now, count
        if count == 0:
            self.vacant_since = None
        elif self.vacant_since is None:
            self.vacant_since = now

    def vacant_shard_s(self, now: float) -> float:
        """Seconds without an owner, or since a crashed owner's last heartbeat, over all shards."""
        return self._vacant_shard_s + self._vacant * (now - self._updated_at)

    def record_unplaced(self, namespace: NamespaceState, now: float) -> None:
        """Update `unplaced_since`."""
        if namespace.unassigned_count <= len(namespace.strikes.failed):
            self.unplaced_since = None
        elif self.unplaced_since is None:
            self.unplaced_since = now

    def record_crash(self, down_shard_s: float) -> None:
        """Count an unclean end, and the downtime of its shards so far."""
        self.crashes_total += 1
        self._vacant_shard_s += down_shard_s

    # -- passes --------------------------------------------------------------------------

    def record_pass_start(self, now: float) -> None:
        """Start timing a pass."""
        self._pass_began_at = now

    def record_pass_end(
        self, outcome: str, plan: Plan | None, now: float, *, is_by_count: bool = False
    ) -> None:
        """Record a finished or skipped pass."""
        self.passes.observe(now - self._pass_began_at)
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1
        if plan is not None:
            self.plan, self.is_by_count = plan, is_by_count
            if plan.blocked is not None:
                reason = plan.blocked.reason.value
                self.blocked[reason] = self.blocked.get(reason, 0) + 1
        elif outcome in LASTING_SKIPS:
            self.plan = None


def vacant_count(namespace: NamespaceState) -> int:
    """The number of shards that wait for an owner, including reserved ones."""
    return namespace.unassigned_count + namespace.reserved_count


def _has_arrived(shard: Shard | None, epoch: int, target: str) -> bool:
    return shard is not None and shard.executor == target and shard.epoch > epoch
