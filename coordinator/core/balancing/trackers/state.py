"""The balancer's state between passes, and samples of the fleet's balance."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.core.balancing.trackers.churn import Churn, PendingMove
from coordinator.core.balancing.trackers.decisions import DecisionLog, PlanInputs
from coordinator.core.balancing.trackers.failed_moves import FailedMoves
from coordinator.core.balancing.trackers.modes import (
    BY_TRIGGER,
    LEVEL,
    LEVEL_HOT,
    REFILL,
    TUNE,
    Mode,
)
from coordinator.core.balancing.trackers.pace import MovePace
from coordinator.core.balancing.trackers.urgency import UrgencyTracker, UrgencyTrigger
from coordinator.core.model.balance_series import RecentPoints
from coordinator.core.planner import HashBaseline, Incremental, MoveBudget, Plan, Rejection
from coordinator.core.state.namespace import NamespaceState

URGENT_INTERVAL_S: Final = 0.25
"""Time between the passes of an urgent rebalance."""

QUICK_INTERVAL_S: Final = 0.1
"""The same while its moves are quick."""

SAMPLE_MAX_S: Final = 600.0
"""The longest wait for load samples, so that a long horizon does not block balancing for hours."""

TUNING_TURN_RATIO: Final = 0.1
"""In a pause that keeps being renewed, fine tuning runs for this part of the time that it waits."""

URGENT_SHARDS_PER_S: Final = 100_000
"""Shards per second that urgent passes may read, which uses about a tenth of a core. Large
namespaces therefore wait longer between passes."""

SHARDS_PER_EXECUTOR: Final = 20
"""For that limit, reading an executor counts as reading this many shards."""


@dataclass(frozen=True, slots=True)
class BalancePass:
    """The result of a balancing pass: a plan, or the reason it was skipped."""

    at_ms: int
    plan: Plan | None
    skipped: str = ""
    rejected: tuple[Rejection, ...] = ()
    inputs: PlanInputs | None = None
    """The planner's input, kept here only until the decision is logged."""
    is_by_count: bool = False
    """The plan weighs every shard as 1, so its figures are shard counts."""
    mode: Mode = TUNE
    churn: Mapping[str, PendingMove] = field(default_factory=dict)
    """The moves that widen the least gap if they take place, by key."""


@dataclass(frozen=True, slots=True)
class Facts:
    """The inputs of `decide` that take a reading of every shard."""

    poor_loads: str = ""
    """Why the loads are not good enough for fine tuning; empty if they are."""
    needs_level: bool = False
    """Whether levelling is due although the fleet has not changed recently."""


@dataclass(frozen=True, slots=True)
class CapacityEstimate:
    """How many executors the balancer needs to keep all of them within `high_mark`."""

    high_mark: float
    needed: Mapping[str, int | None]
    """By pool, for those with shards. None if no number of executors is enough."""
    renew_at: float


@dataclass(slots=True)
class BalancerState:
    """What the balancer keeps from one pass to the next."""

    budget: MoveBudget
    urgency: UrgencyTracker
    next_pass_at: float
    tuning_from: float
    """When the smoothed loads are based on enough reports for fine tuning."""
    is_resampling: bool = False
    """Whether `tuning_from` was last set because recent loads replaced the smoothed ones."""
    paused_since: float = inf
    """When that pause began, not counting its renewals."""
    running_pass: Incremental[BalancePass] | None = None
    """The pass in progress, which advances one slice per step."""
    has_unseen_change: bool = True
    """Whether the namespace has changed, or was woken, since the last pass began."""
    began_with_moves: bool = False
    """Whether balancing moves were in flight when the running pass began."""
    pace: MovePace | None = None
    """Set during an urgent rebalance or a refill."""
    configured_limits: frozenset[str] = frozenset()
    """The limits on concurrent moves that the leader's settings file sets. A policy from before
    format 5 does not record them."""
    last_pass: BalancePass | None = None
    facts: Facts = field(default_factory=Facts)
    capacity: CapacityEstimate | None = None
    is_descending: bool = False
    """A budget or a limit cut the last pass short, and the next one continues its work."""
    shedding: frozenset[str] = frozenset()
    """The executors that have passed the high water mark and are not yet down to the low one."""
    cooldown_until: dict[str, float] = field(default_factory=dict)
    failed_moves: FailedMoves = field(default_factory=FailedMoves)
    churn: Churn = field(default_factory=Churn)
    decisions: DecisionLog = field(default_factory=DecisionLog)

    @property
    def mode(self) -> Mode:
        """The mode of the urgent rebalance in progress, or else fine tuning."""
        return BY_TRIGGER[self.urgency.trigger]

    @property
    def shown_trigger(self) -> UrgencyTrigger | None:
        """Why urgent moves are in progress. A relief counts until the next pass."""
        is_relief = self.last_pass is not None and self.last_pass.mode.is_relief
        return self.urgency.trigger or (UrgencyTrigger.OVERLOAD if is_relief else None)

    def shown_focus(self, namespace: NamespaceState, now: float) -> list[str]:
        """The executors for which urgent moves are in progress, including those of a relief."""
        names: set[str] = set()
        if self.mode.has_focus:
            focus = self.focus_in(self.mode, now)
            names.update(namespace.executors if focus is None else focus)
        last = self.last_pass
        if last is not None and last.plan is not None:
            names.update(move.source for move in last.plan.moves if move.is_source_full)
        return sorted(names & namespace.executors.keys())

    def focus_in(self, mode: Mode, now: float) -> frozenset[str] | None:
        """The executors that this mode is for, as far as the last pass knew; None for all."""
        urgency = self.urgency
        if not mode.has_focus:
            return None
        if urgency.wants_all and mode is not LEVEL_HOT:  # which also runs during a deploy's hold
            return None
        if mode is LEVEL and not self.has_begun(mode) and urgency.has_grown(now):
            return None
        return urgency.focus

    def has_begun(self, mode: Mode) -> bool:
        """Whether an urgent mode needs no start gap, and lasts until its moves have ended."""
        return mode.is_urgent and mode in (self.mode, REFILL)

    @property
    def extra_moves(self) -> int:
        """How many urgent moves may be in flight beyond the policy's limits."""
        return 0 if self.pace is None else self.pace.extra

    def pause_tuning(self, pause_s: float, now: float) -> None:
        """Begin or renew the pause in which replaced loads are sampled."""
        if not self.is_resampling or now > self.tuning_from + TUNING_TURN_RATIO * SAMPLE_MAX_S:
            self.paused_since = now
        self.tuning_from = max(self.tuning_from, now + pause_s)
        self.is_resampling = True

    def may_tune(self, now: float) -> bool:
        """Whether fine tuning has waited long enough for its loads.

        A large fleet has a hot or new executor every few minutes, and each renews the pause. So
        fine tuning gets a short turn after every `SAMPLE_MAX_S` of it. If the pause ended instead,
        the whole budget would go into the noise of the short samples.
        """
        if now >= self.tuning_from:
            return True
        paused_s = max(0.0, now - self.paused_since) if self.is_resampling else 0.0
        return paused_s % (SAMPLE_MAX_S * (1.0 + TUNING_TURN_RATIO)) > SAMPLE_MAX_S

    def request_rebalance(self, now: float) -> None:
        """Start an urgent rebalance with the next step, however small the imbalance."""
        self.urgency.trigger = UrgencyTrigger.OPERATOR
        self.urgency.wants_fresh_loads = self.urgency.wants_all = True
        self.running_pass, self.next_pass_at = None, now

    def schedule_early_pass(
        self, namespace: NamespaceState, now: float, interval_s: float = URGENT_INTERVAL_S
    ) -> None:
        """Run the next pass as soon as its cost allows."""
        if self.extra_moves:
            interval_s = min(interval_s, QUICK_INTERVAL_S)
        shards = len(namespace.shards) + SHARDS_PER_EXECUTOR * len(namespace.executors)
        pause_s = max(interval_s, shards / URGENT_SHARDS_PER_S)
        self.next_pass_at = min(self.next_pass_at, now + pause_s)

    def postpone_for_starts(self, now: float) -> None:
        """Delay a due pass that would add few moves, because each pass reads every shard."""
        if now >= self.next_pass_at and self.pace is not None and self.pace.awaits_starts(now):
            self.next_pass_at = now + QUICK_INTERVAL_S / 2

    def start_cooldown(self, key: str, seconds: float, now: float) -> None:
        """Keep the balancer from moving a shard for a while."""
        self.cooldown_until[key] = now + seconds

    def expire_cooldowns(self, now: float) -> None:
        """Drop the cooldowns that have ended."""
        for key in [key for key, until in self.cooldown_until.items() if until <= now]:
            del self.cooldown_until[key]


@dataclass(slots=True)
class BalanceSamples:
    """Measurements for charts and metrics. No decision depends on them."""

    recent: RecentPoints = field(default_factory=RecentPoints)
    sampled_at: float = -inf
    counts: RecentPoints = field(default_factory=RecentPoints)
    """Shards per executor, sampled while there is no load to draw."""
    counted_at: float = -inf
    baseline: HashBaseline | None = None
    """The balance that static hashing would give, as last measured."""
    baseline_at: float = -inf
    running_baseline: Incremental[HashBaseline] | None = None
    """The measurement in progress, which advances between passes."""
