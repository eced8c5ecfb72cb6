"""Decides when an executor that has no time left sheds load.

While an executor is *full*, its work falls behind. It sheds load once that delay exceeds the pause
of a move, unless it is likely to end by itself. Its loads are clipped, so they do not tell how
much it must shed. It therefore sheds a part in each *round*, until it has time left again.
"""

from dataclasses import dataclass
from math import exp, inf
from typing import Final, NamedTuple

FULL_RATIO: Final = 0.95
"""Utilisation that counts as full. A capped load, such as CPU, reads just under capacity."""

DIP_RATIO: Final = 0.93
"""One reading down to this does not end an overload: the measurement is not exact."""

DELAY_PER_S: Final = 0.1
"""The delay that a full executor is assumed to build up per second."""

WAIT_MIN_S: Final = 3.0
"""Two heartbeats by default. One alone may show a garbage collection or a single long job."""

WAIT_MAX_S: Final = 60.0
"""An overload that lasts this long is relieved, however slowly shards start."""

CHANCE_FACTOR: Final = 10.0
"""A queue with random arrivals is rarely busy for this many times `variance / idle ratio ** 2`."""

IDLE_RATIO_MIN: Final = 0.17
"""That formula has no upper bound, but even a busy fleet may have an executor with room."""

CLIPPED_WEIGHT: Final = 2.0
"""A drop from full counts this many times in the variance, because the peak before it is hidden."""

VARIANCE_S: Final = 300.0
"""The variance is a mean over about this long."""

RECENT_S: Final = 6.0
"""The recent utilisation and backlog are means over about this long."""

BACKLOG_DROPS: Final = 4.0
"""A backlog counts once it is this many times the amount by which it usually drops."""

BACKLOG_OVER_MEAN: Final = 1.5
"""It must also be this many times the fleet's mean, and must not be shrinking."""

SPIKE_S: Final = 10.0
"""An overload was a spike if, this long after its end, the executor has room for all that it shed.
While spikes recur, executors also wait this long."""

SPIKE_USED_MAX: Final = 0.87
"""The utilisation below which it counts as having that room."""

SPIKE_MEMORY_S: Final = 120.0
"""The time in which the count of spikes decays to 1/e."""

EXECUTORS_PER_SPIKE: Final = 8
"""Spikes recur if their count exceeds one for this many executors."""

CATCH_UP_FACTOR: Final = 5.0
"""Shards that were down may keep their new executor full for this many times as long."""

SHED_RATIO: Final = 0.2
"""The part of its load that an executor sheds in the first round, which may be for a spike."""

LATER_SHED_RATIO: Final = 0.33

ROUND_GAP_RATIO: Final = 0.3
"""A round is followed by this part of the time spent full, in which the backlog may clear."""


class Usage(NamedTuple):
    """What one heartbeat says about its executor."""

    used: float
    """The part of its time or capacity that it has used, from 0 to 1."""
    backlog: float
    pause_s: float
    """How long a move pauses one of its shards."""
    shards: int
    is_overbooked: bool = False
    """Whether even the smoothed loads of its shards would fill it."""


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
    starts_until: float = -inf
    """Until when the starts of new shards may keep it full, if each one computes."""
    catches_up_until: float = -inf
    """The same for the work that built up while those shards were down."""
    next_round_s: float = 0.0
    """The value of `full_s` at which the next round begins; 0 before the first has ended."""
    to_shed: float = SHED_RATIO
    """The part of its load that it has yet to shed in this round."""
    shed: float = 0.0
    """The part of its load that it has shed since `overloaded_at` was last unset."""
    overloaded_at: float = inf
    """When it was last full beyond chance. Unset once it is known whether that was a spike."""
    _observed_s: float = 0.0
    _variance_s: float = 0.0  # of the time used per second: about the length of a job
    _backlog_drop: float = 1.0

    @property
    def is_lasting(self) -> bool:
        """Whether it has used all its time or capacity for longer than chance explains."""
        return self.last.used >= FULL_RATIO and self.full_s >= self.chance_s

    @property
    def wait_s(self) -> float:
        """For how long it must be full before it sheds load."""
        pays_off_s = min(self.last.pause_s / DELAY_PER_S, WAIT_MAX_S)
        return max(pays_off_s, self.chance_s, self.next_round_s)

    def observe(
        self, usage: Usage, window_s: float, fleet_used: float, fleet_backlog: float
    ) -> None:
        """Add a heartbeat that covers `window_s`, given the means of all executors."""
        if DIP_RATIO <= usage.used < FULL_RATIO < self.last.used:
            usage = usage._replace(used=FULL_RATIO)
        self._observed_s += window_s
        self._measure_noise(usage, window_s)
        normal_backlog = max(BACKLOG_DROPS * self._backlog_drop, BACKLOG_OVER_MEAN * fleet_backlog)
        if usage.used >= FULL_RATIO or usage.backlog > max(
            FULL_RATIO * self.backlog, normal_backlog
        ):
            self.full_s += window_s
        elif self._observed_s > window_s:  # the first heartbeat covers time without shards too
            self.full_s, self.next_round_s, self.to_shed = 0.0, 0.0, SHED_RATIO
            chance_s = CHANCE_FACTOR * self._variance_s / max(IDLE_RATIO_MIN, 1 - fleet_used) ** 2
            self.chance_s = min(max(WAIT_MIN_S, chance_s), WAIT_MAX_S)
        weight = min(1.0, window_s / min(self._observed_s, RECENT_S))
        self.used += weight * (usage.used - self.used)
        self.backlog += weight * (usage.backlog - self.backlog)
        self.last = usage

    def _measure_noise(self, usage: Usage, window_s: float) -> None:
        """Only drops count, as a rise may begin an overload. A drop after a relief does not."""
        if self.next_round_s:
            return
        weight = min(1.0, window_s / min(self._observed_s, VARIANCE_S))
        variance_s = max(0.0, self.last.used - usage.used) ** 2 * window_s
        if self.full_s:
            variance_s *= CLIPPED_WEIGHT
        self._variance_s += weight * (variance_s - self._variance_s)
        if usage.backlog < self.last.backlog:
            drop = self.last.backlog - usage.backlog
            self._backlog_drop += (drop - self._backlog_drop) / BACKLOG_DROPS


class OverloadTracker:
    """The executors of one namespace that report the pause of a move."""

    def __init__(self, *, has_owners: bool) -> None:
        self._first_placed_at = -inf if has_owners else inf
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
        self._spikes = 0.0
        self._heard_at = -inf
        self._catch_up_until = -inf

    def observe(self, executor: str, usage: Usage, now: float, interval_s: float) -> None:
        """Record a heartbeat. One that is early says too little, and a late one counts once."""
        if now > self._heard_at:
            self._spikes *= exp((self._heard_at - now) / SPIKE_MEMORY_S)
            self._heard_at = now
        overload = self.executors.get(executor)
        if overload is None:
            overload = self.executors[executor] = Overload(
                usage._replace(shards=0), now - interval_s
            )
            self._first_placed_at = min(self._first_placed_at, now)
            if now < self._first_placed_at + WAIT_MIN_S:
                overload.chance_s = 0.0  # the first placement knew no loads
        window_s = min(now - overload.heard_at, interval_s)
        if window_s < interval_s / 4:
            return
        if (gained := usage.shards - overload.last.shards) > 0 and overload.full_s < WAIT_MAX_S:
            overload.starts_until = overload.heard_at + min(gained * usage.pause_s, WAIT_MAX_S)
            overload.catches_up_until = self._catch_up_until
        overload.heard_at = now
        count = len(self.executors)
        means = (self._used_sum / count, self._backlog_sum / count)
        self._add_to_sums(overload, -1.0)
        overload.observe(usage, window_s, *means)
        self._add_to_sums(overload, 1.0)
        self._count_spike(overload, now)
        if overload.full_s:
            self.full.add(executor)
        else:
            self.full.discard(executor)
        if not self._is_due(overload, now):
            self.due.discard(executor)
        elif executor not in self.due:
            self.due.add(executor)
            self.wants_pass = True

    def _is_due(self, overload: Overload, now: float) -> bool:
        if not overload.full_s or overload.full_s < overload.wait_s:
            return False
        if now < overload.starts_until and overload.full_s < WAIT_MAX_S:
            return False
        if now < overload.catches_up_until and not overload.last.is_overbooked:
            return False
        do_spikes_recur = self._spikes > max(1.0, len(self.executors) / EXECUTORS_PER_SPIKE)
        return overload.full_s >= SPIKE_S or not do_spikes_recur

    def _count_spike(self, overload: Overload, now: float) -> None:
        if overload.is_lasting:
            overload.overloaded_at = now
        elif now >= overload.overloaded_at + SPIKE_S:
            if overload.used + overload.shed < SPIKE_USED_MAX:
                self._spikes += 1.0
            else:
                self._spikes = max(0.0, self._spikes - 0.5)
            overload.overloaded_at, overload.shed = inf, 0.0

    def _add_to_sums(self, overload: Overload, sign: float) -> None:
        self._used_sum += sign * overload.used
        self._backlog_sum += sign * overload.backlog

    def end_round(self, executor: str) -> None:
        """Let a due executor wait for the effect of its moves."""
        overload = self.executors[executor]
        overload.next_round_s = overload.full_s + ROUND_GAP_RATIO * min(overload.full_s, WAIT_MAX_S)
        overload.to_shed = LATER_SHED_RATIO
        self.due.discard(executor)

    def forget(self, executor: str) -> None:
        """Drop an incarnation that has ended. Its shards may be down since its last heartbeat."""
        self.full.discard(executor)
        self.due.discard(executor)
        self.unexplained_at.pop(executor, None)
        if (ended := self.executors.pop(executor, None)) is not None:
            self._add_to_sums(ended, -1.0)
            catch_up_s = min(CATCH_UP_FACTOR * (self._heard_at - ended.heard_at), WAIT_MAX_S)
            self._catch_up_until = max(self._catch_up_until, self._heard_at + catch_up_s)
