"""Decides when imbalance is urgent, so that the move budget of routine balancing does not apply.

After the fleet changes, the smoothed loads are right and the placement is wrong, so moves may start
at once. When an executor stays overloaded, the smoothed loads may be out of date: those that differ
from recent reports are measured again first. `balancing/decisions/focus.py` explains whom a
rebalance is for.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import Final


class UrgencyTrigger(StrEnum):
    """What started an urgent rebalance."""

    FLEET_CHANGE = "fleet_change"
    OVERLOAD = "overload"
    OPERATOR = "operator"


CHANGE_WINDOW_S: Final = 90.0
"""For this long after the fleet changes, a large imbalance is attributed to that change."""

SHARD_CHANGE_RATIO: Final = 0.1
"""The number of running shards must change by this fraction to count as a change."""

HOT_S: Final = 140.0
"""How long an executor must stay far above the others before shards move."""

CYCLE_S: Final = 1100.0
"""Loads that shift back within this time are taken to be periodic. For `PERIODIC_S`, an
executor must then be hot for this long, in place of `HOT_S`."""

PERIODIC_S: Final = 3600.0

EXCESS_WEIGHT: Final = 0.15
"""Weight of one pass in an executor's average excess load, which spans about 30 s by default."""

RECOVERY_S: Final = 30.0
"""Time at normal load that fully resets an executor's wait, so that spikes do not add up."""


@dataclass(slots=True)
class UrgencyTracker:
    """One namespace's urgent rebalance, and the evidence for starting one."""

    trigger: UrgencyTrigger | None = None
    """Set while an urgent rebalance is in progress."""
    focus: frozenset[str] = frozenset()
    """The executors that have given cause for a rebalance, and have not been levelled since."""
    wants_all: bool = False
    """Whether every executor is about to enter the focus, after a hold or for an operator."""
    not_quiet: frozenset[str] = frozenset()
    """The executors that have been above the default quiet mark during the rebalance."""
    has_seen_full: bool = False
    """Whether an executor has been full during that rebalance."""
    evening_pools: frozenset[str] = frozenset()
    """The pools whose shard counts that rebalance has begun to even out."""
    changed_at: float = -inf
    grown_at: float = -inf
    """When many shards were last added. They have no measured load at first."""
    shards: int | None = None
    members: Mapping[str, Hashable] | None = None
    """What the last pass saw of each open executor; None before the first pass."""
    wants_fresh_loads: bool = False
    """Whether the next pass first replaces the smoothed loads that are out of date."""
    _shifts: dict[str, float] = field(default_factory=dict)
    _periodic_until: float = -inf
    _shifted_at: float = -inf
    _observed_at: float = inf
    _progress: dict[str, float] = field(default_factory=dict)
    """By hot executor, the fraction of its wait that has passed."""
    _excess: dict[str, float] = field(default_factory=dict)

    def recall_joins(self, ages_s: Mapping[str, float], now: float) -> None:
        """Continue a scale-out from before this term, given the time since each executor joined."""
        youngest_s = min(ages_s.values(), default=inf)
        if youngest_s < CHANGE_WINDOW_S:
            self.changed_at = max(self.changed_at, now - youngest_s)
            self.focus |= {name for name in ages_s if ages_s[name] < youngest_s + CHANGE_WINDOW_S}

    def observe_fleet(self, members: Mapping[str, Hashable], shards: int, now: float) -> None:
        """Note a change of the open executors or of the number of running shards."""
        before, self.members = self.members, members
        if before is not None and before != members:
            self.changed_at = now
            self.focus |= {name for name in members if members[name] != before.get(name)}
        if self.shards is None:
            self.shards = shards
        elif abs(shards - self.shards) > SHARD_CHANGE_RATIO * self.shards:
            self.shards, self.changed_at, self.grown_at = shards, now, now

    def record_hold(self, now: float) -> None:
        """Note that balancing is suspended, so that all executors catch up afterwards."""
        self.changed_at, self.wants_all = now, True

    def has_grown(self, now: float) -> bool:
        """Whether many shards were added or removed recently."""
        return now - self.grown_at < CHANGE_WINDOW_S

    def has_changed(self, now: float) -> bool:
        """Whether the fleet changed recently."""
        return now - self.changed_at < CHANGE_WINDOW_S

    def find_hot(self, excess: Mapping[str, float], gaps: Mapping[str, float]) -> list[str]:
        """The executors whose average excess is above their gap.

        `excess` is each one's recent load over the best possible, minus 1. Averaging keeps noise
        from interrupting a wait. Clamping keeps a tall spike from counting as a long one.
        """
        before = self._excess
        self._excess = {
            name: EXCESS_WEIGHT * min(max(0.0, value), 2.0 * gaps[name])
            + (1.0 - EXCESS_WEIGHT) * before.get(name, 0.0)
            for name, value in excess.items()
        }
        return [name for name, average in self._excess.items() if average > gaps[name]]

    def observe_hot(self, hot: Iterable[str], now: float, gap_max_s: float) -> None:
        """Advance the waits of the hot executors.

        At most `gap_max_s` counts since the last call. Sets `trigger` when a wait is over.
        """
        elapsed_s = min(max(0.0, now - self._observed_at), gap_max_s)
        self._observed_at = now
        hot_s = CYCLE_S if now < self._periodic_until else HOT_S
        recovered = elapsed_s / RECOVERY_S
        before = self._progress
        self._progress = {
            name: previous - recovered for name, previous in before.items() if previous > recovered
        }
        for executor in hot:
            self._progress[executor] = before.get(executor, 0.0) + elapsed_s / hot_s
        if max(self._progress.values(), default=0.0) >= 1.0:
            self.start_levelling([*self._progress])

    def record_shifts(self, shifts: dict[str, float], now: float) -> bool:
        """Note how far executors are from their means. Return whether they are shifting back."""
        before = self._shifts if now - self._shifted_at < CYCLE_S else {}
        self._shifts, self._shifted_at = shifts, now
        undone = -sum(excess * before.get(name, 0.0) for name, excess in shifts.items())
        is_back = undone > sum(excess**2 for excess in shifts.values()) / 4
        if is_back:
            self._periodic_until = now + PERIODIC_S
        return is_back

    def start_levelling(self, executors: Collection[str]) -> None:
        """Level these hot or full executors on fresh loads.

        A rebalance in progress keeps its trigger. The old executors stay hot during a slow
        scale-out, which must still give the new ones their whole share.
        """
        self.trigger = self.trigger or UrgencyTrigger.OVERLOAD
        self.focus, self.wants_fresh_loads = self.focus.union(executors), True
        for name in executors:
            self._progress.pop(name, None)

    def record_plan(
        self, focus: frozenset[str], evening_pools: frozenset[str], *, was_only_for_hot: bool
    ) -> None:
        """Keep what a plan has left to do. One for hot executors does not satisfy `wants_all`."""
        self.focus, self.evening_pools = focus, evening_pools
        self.wants_all = self.wants_all and was_only_for_hot

    def end_rebalance(self, now: float) -> None:
        """Forget the urgent rebalance. Soon after a change, the next may still finish its work."""
        self.trigger, self.has_seen_full, self.evening_pools = None, False, frozenset()
        if not self.has_changed(now):
            self.focus, self.wants_all = frozenset(), False
