"""Decides when an executor that has no time left sheds load.

While an executor is *full*, its work falls behind. It sheds load once that delay exceeds the pause
of a move, unless it is likely to end by itself. Its loads are clipped, so they do not tell how
much it must shed. It therefore sheds a part in each *round*, until it has time left again.
"""

from dataclasses import dataclass, replace
from typing import Final

FULL_RATIO: Final = 0.95
"""Utilisation that counts as full. A capped load, such as CPU, reads just under capacity."""

DIP_RATIO: Final = 0.93
"""One reading down to this does not end an overload: the measurement is not exact."""

DELAY_PER_S: Final = 0.1
"""The delay that a full executor is assumed to build up per second."""

WAIT_MIN_S: Final = 3.0
"""A shorter time may be only a garbage collection or a single long job."""

WAIT_MAX_S: Final = 60.0
"""An overload that lasts this long is relieved, however slowly shards start."""

CHANCE_FACTOR: Final = 13.0
"""A queue with random arrivals is rarely busy for this many times `variance / idle ratio ** 2`."""

IDLE_RATIO_MIN: Final = 0.15
"""That formula has no upper bound, but even a busy fleet may have an executor with room."""

SURGE_FACTOR: Final = 1.5
"""A surge of this many times the variance is no chance, however busy the fleet is."""

CHANCE_MIN: Final = 0.03
"""A surge of this size may be chance even if the variance is low, as it is in a namespace's first
seconds, or if its executors were always full."""

CLIPPED_WEIGHT: Final = 2.0
"""A drop from full counts this many times in the variance, because the peak before it is hidden."""

VARIANCE_S: Final = 1800.0
"""The variance is a mean over heartbeats of any executors that cover this long together."""

RECENT_S: Final = 4.0
"""The recent utilisation and backlog are means over about this long, plus one heartbeat."""

BACKLOG_DROPS: Final = 4.0
"""A backlog counts once it is this many times the amount by which it usually drops."""

BACKLOG_OVER_MEAN: Final = 1.5
"""It must also be this many times the fleet's mean, and must not be shrinking."""

SHED_RATIO: Final = 0.2
"""The part of its load that an executor sheds in the first round, which may be for a spike."""

LATER_SHED_RATIO: Final = 0.33

SETTLING_READINGS: Final = 3
"""An executor's first heartbeats show its starts, and do not count in the variance."""

ROUND_GAP_RATIO: Final = 0.3
"""A round is followed by this part of the time spent full, in which the backlog may clear."""


@dataclass(slots=True)  # frozen is four times slower to create
class Usage:
    """What one heartbeat says about its executor."""

    used: float
    """The part of its time or capacity that it has used, from 0 to 1."""
    backlog: float
    pause_s: float
    """How long a move pauses one of its shards."""
    shards: int


@dataclass(slots=True)
class Overload:
    """Whether one executor has time left, and the progress of its relief."""

    last: Usage
    heard_at: float
    used: float = 0.0
    """Its recent utilisation."""
    backlog: float = 0.0
    """Its recent backlog."""
    full_s: float = 0.0
    """For how long it has been full; 0 if it is not."""
    chance_s: float = WAIT_MIN_S
    """For how long it may be full by chance."""
    next_round_s: float = 0.0
    """The value of `full_s` at which the next round begins; 0 before the first has ended."""
    to_shed: float = SHED_RATIO
    """The part of its load that it has yet to shed in this round."""
    readings: int = 0
    _earlier_used: float = 0.0  # `used` without the last heartbeat
    _recent_s: float = 0.0
    _backlog_drop: float = 1.0

    @property
    def is_lasting(self) -> bool:
        """Whether it has been full for longer than chance explains."""
        return self.full_s > 0.0 and self.full_s >= self.chance_s

    @property
    def wait_s(self) -> float:
        """For how long it must be full before it sheds load."""
        pays_off_s = min(self.last.pause_s / DELAY_PER_S, WAIT_MAX_S)
        return max(pays_off_s, self.chance_s, self.next_round_s)

    def shows_backlog(self, backlog: float, fleet_backlog: float) -> bool:
        """Whether this backlog means that it is full, given the mean of all executors."""
        usual = max(BACKLOG_DROPS * self._backlog_drop, BACKLOG_OVER_MEAN * fleet_backlog)
        return backlog > max(FULL_RATIO * self.backlog, usual)

    def begin(self, window_s: float, chance_s: float) -> None:
        """Begin an overload. A rise in the last heartbeat shows how much of that one was full."""
        if self.readings <= 1:  # the first covers time without shards too
            return
        self.chance_s = min(max(WAIT_MIN_S, chance_s), WAIT_MAX_S)
        if (rise := self.last.used - self._earlier_used) > 0.0:
            self.full_s = window_s * rise / (1.0 - self._earlier_used)

    def add_to_means(self, usage: Usage, window_s: float) -> None:
        """Add a heartbeat that covers `window_s`."""
        last, self.last = self.last, usage
        self.readings += 1
        self._earlier_used = self.used
        weight = window_s / (self._recent_s + window_s)
        if self._recent_s < RECENT_S:
            self._recent_s = min(self._recent_s + window_s, RECENT_S)
        self.used += weight * (usage.used - self.used)
        self.backlog += weight * (usage.backlog - self.backlog)
        if usage.backlog < last.backlog and not self.next_round_s:
            drop = last.backlog - usage.backlog
            self._backlog_drop += (drop - self._backlog_drop) / BACKLOG_DROPS


class OverloadTracker:
    """The executors of one namespace that report the pause of a move."""

    def __init__(self) -> None:
        self.executors: dict[str, Overload] = {}
        self.full: set[str] = set()
        """Those whose last heartbeat showed no time left."""
        self.due: set[str] = set()
        """Those that should shed load now."""
        self.wants_pass = False
        """Set when one becomes due, until the balancer has scheduled a pass."""
        self.unexplained_at: dict[str, float] = {}
        """When each last had to shed load although its loads showed room."""
        self._used_sum = self._backlog_sum = 0.0
        self._variance_s = 0.0  # of the time used per second: about the length of a job
        self._observed_s = 0.0

    @property
    def chance(self) -> float:
        """The largest size of a surge that random arrivals may explain."""
        return max(CHANCE_MIN, SURGE_FACTOR * self._variance_s)

    @property
    def is_between_rounds(self) -> bool:
        """Whether an executor that has shed load may soon have to shed more."""
        overloads = map(self.executors.__getitem__, self.full)
        return any(one.next_round_s and one.full_s < WAIT_MAX_S for one in overloads)

    def observe(self, executor: str, usage: Usage, now: float, interval_s: float) -> None:
        """Record a heartbeat. One that is early says too little, and a late one counts once."""
        overload = self.executors.get(executor) or self._add(executor, usage, now, interval_s)
        window_s, last = now - overload.heard_at, overload.last
        if window_s > interval_s:
            window_s = interval_s
        elif window_s < interval_s / 4:
            return
        overload.heard_at = now
        if DIP_RATIO <= usage.used < FULL_RATIO < last.used:
            usage = replace(usage, used=FULL_RATIO)
        is_full = usage.used >= FULL_RATIO
        if usage.backlog and not is_full:
            is_full = overload.shows_backlog(usage.backlog, self._backlog_sum / len(self.executors))
        if is_full and not overload.full_s:
            idle = max(IDLE_RATIO_MIN, FULL_RATIO - self._used_sum / len(self.executors))
            overload.begin(window_s, CHANCE_FACTOR * self._variance_s / idle**2)
        self._measure_noise(overload, usage, window_s)
        was_used, was_backlog = overload.used, overload.backlog
        overload.add_to_means(usage, window_s)
        self._used_sum += overload.used - was_used
        self._backlog_sum += overload.backlog - was_backlog
        if is_full:
            overload.full_s += window_s
            self._record_full(executor, overload)
        elif overload.full_s:
            overload.full_s, overload.next_round_s, overload.to_shed = 0.0, 0.0, SHED_RATIO
            self.full.discard(executor)
            self.due.discard(executor)

    def _add(self, executor: str, usage: Usage, now: float, interval_s: float) -> Overload:
        overload = self.executors[executor] = Overload(replace(usage, shards=0), now - interval_s)
        return overload

    def _measure_noise(self, overload: Overload, usage: Usage, window_s: float) -> None:
        """Only drops count, as a rise may begin an overload. A drop after a move does not."""
        has_moves = overload.next_round_s or usage.shards != overload.last.shards
        if has_moves or overload.readings < SETTLING_READINGS:
            return
        drop = overload.last.used - usage.used
        variance_s = drop * drop * window_s if drop > 0.0 else 0.0
        if overload.full_s:
            variance_s *= CLIPPED_WEIGHT
        weight = window_s / (self._observed_s + window_s)
        self._variance_s += weight * (variance_s - self._variance_s)
        if self._observed_s < VARIANCE_S:
            self._observed_s += window_s

    def _record_full(self, executor: str, overload: Overload) -> None:
        self.full.add(executor)
        if overload.full_s < overload.wait_s:
            self.due.discard(executor)
        elif executor not in self.due:
            self.due.add(executor)
            self.wants_pass = True

    def end_round(self, executor: str) -> None:
        """Let a due executor wait for the effect of its moves."""
        overload = self.executors[executor]
        overload.next_round_s = overload.full_s + ROUND_GAP_RATIO * min(overload.full_s, WAIT_MAX_S)
        overload.to_shed = LATER_SHED_RATIO
        self.due.discard(executor)

    def forget(self, executor: str) -> None:
        """Drop an incarnation that has ended."""
        self.full.discard(executor)
        self.due.discard(executor)
        self.unexplained_at.pop(executor, None)
        if (ended := self.executors.pop(executor, None)) is not None:
            self._used_sum -= ended.used
            self._backlog_sum -= ended.backlog
