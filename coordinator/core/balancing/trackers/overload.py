"""Decides when an executor that has no time left sheds load, and how much.

An executor sheds a quarter of its load once it has been *full* for the longest of four times. That
is one *round*. `clamp` keeps a time between 3 and 60 s.

    clamp(8 * pause of a move)
    clamp(100 * variance of the time used per second)
    backoff * clamp(pause of a move)
    clamp(shared wait of its pool)

**Why eight pauses?** Nobody knows how long an overload will last. Moving at once would pay for
every spike, and never moving would pay for every lasting change. So the executor waits until the
overload has cost about as much as a move. If its demand is a quarter too high, it is two pauses
behind after eight, and so has delayed its work by one pause on average.

**Why the variance?** Random arrivals fill an executor now and then, and for longer if each piece of
work is long. The variance is about that length times the utilisation.

**Why a quarter?** A full executor's loads add up to its capacity, whatever the demand, so they do
not tell how much is too much. If the executor stays full, the overload is neither a spike nor
chance, so only the last two times separate further rounds. Beside an executor that is less than
half busy, as after a burst there, one that is out of time sheds half of their difference instead.
Quarters would take several rounds to use that room, and each round doubles the wait.

**Why back off?** Some overloads are not cured by moves: a stuck queue goes with its shard, and a
cold cache fills the executor that took the shard. The leader cannot see such causes. It only sees
that an executor of the last round is full again. So `backoff` begins at 1, doubles with each round,
and halves with every 20 s in which the executor has time left. The targets of a round inherit it,
or the overload would go from one executor to the next at full speed. With quick moves, an executor
that stays full thus sheds after 3, 6, 12, 24 s and so on: about ten times in its first hour.

shared_wait.py explains the fourth time. While it is raised, an executor that is out of time sheds
only half of its difference from the idlest one, even if that is less than a quarter.

capacity.py derives each `Usage` from a heartbeat, and planner/relief.py chooses the shards.

The backoff multiplies only the pause of a move. If it multiplied the whole wait, slow starts or
long pieces of work would delay a second round by minutes. An executor does not wait because others
are full too: in a fleet of two or three, that is common while one still has room.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.balancing.trackers.shared_wait import FOLLOWS_S, SharedWait
from coordinator.core.model.pools import DEFAULT_POOL
from coordinator.core.tracking.loads.tracker import RECENT_S

FULL_RATIO: Final = 0.95
"""Utilisation that counts as full. A capped load, such as CPU, reads just under capacity."""

SHED_RATIO: Final = 0.25
"""The part of its load that an executor sheds in a round."""

SHED_MIN_RATIO: Final = 0.01
"""A plan sheds at least this part, because only a plan with a move can end a round."""

WAIT_MIN_S: Final = 3.0
"""A shorter time may be only a garbage collection or one slow request."""

WAIT_MAX_S: Final = 60.0
"""An overload that lasts this long is relieved, however much a move costs."""

WAIT_PAUSES: Final = 8.0

WAIT_VARIANCES: Final = 100.0
"""Random arrivals rarely keep an executor full for this many times the variance."""

VARIANCE_SPAN_S: Final = 1800.0
"""The variance is a mean over heartbeats of any executors that cover this long together."""

BACKOFF_HALF_LIFE_S: Final = 20.0

BACKLOG_DROPS: Final = 4.0
"""A backlog counts once it is this many times its usual drop. Work may arrive in batches."""

BACKLOG_OVER_MEAN: Final = 1.5
"""It must also be this many times the fleet's mean, and must not be shrinking."""


def _clamp(wait_s: float) -> float:
    return min(max(WAIT_MIN_S, wait_s), WAIT_MAX_S)


@dataclass(slots=True)  # frozen is four times slower to create
class Usage:
    """What one heartbeat says about its executor."""

    used: float
    """The part of its time or capacity that it has used, from 0 to 1."""
    backlog: float
    pause_s: float | None
    """What a move costs one of its shards. None if the executor is *unmeasured*: `used` is then
    only 0 or 1, and the executor waits for `WAIT_MAX_S`."""
    shards: int
    pool: str = DEFAULT_POOL


@dataclass(slots=True)
class Overload:
    """Whether one executor has time left, and the progress of its relief."""

    last: Usage
    heard_at: float
    used: float
    """Its mean utilisation over about `RECENT_S`."""
    backlog: float = 0.0
    """The same for its backlog."""
    backoff: float = 1.0
    took_at: float = -inf
    """When it was last the target of a round."""
    # The next five describe the current overload.
    full_s: float = 0.0
    """For how long it has been full; 0 if it is not."""
    chance_s: float = WAIT_MIN_S
    """For how long it may be full by chance."""
    shared_s: float = WAIT_MIN_S
    """The shared wait of its pool."""
    next_round_s: float = 0.0
    """The value of `full_s` at which the next round is due; 0 before the first has ended."""
    to_shed: float = SHED_RATIO
    """The part of its load that it has yet to shed in this round, which may take several plans."""
    _backlog_drop: float = 1.0
    _backlog_constant_s: float = 0.0

    @property
    def is_lasting(self) -> bool:
        """Whether it has been full for longer than chance explains."""
        return self.full_s >= self.chance_s

    @property
    def pause_s(self) -> float:
        """The pause of a move. An unknown one is taken to be long."""
        return WAIT_MAX_S if self.last.pause_s is None else self.last.pause_s

    @property
    def backoff_s(self) -> float:
        """The third time at the top of this module."""
        return self.backoff * _clamp(self.pause_s)

    @property
    def own_wait_s(self) -> float:
        """The longest of the first three times."""
        return max(_clamp(WAIT_PAUSES * self.pause_s), self.chance_s, self.backoff_s)

    @property
    def waits_for_pool(self) -> bool:
        """Whether it waits, and the shared wait is the longest time."""
        # The end of a round has doubled the backoff.
        own_s = self.backoff_s / 2 if self.next_round_s else self.own_wait_s
        return self.due_s < 0.0 and self.shared_s > own_s

    @property
    def due_s(self) -> float:
        """For how long a round has been due; negative while the executor waits."""
        return self.full_s - (self.next_round_s or max(self.own_wait_s, self.shared_s))

    @property
    def is_out_of_time(self) -> bool:
        """Whether its utilisation shows it as full. The mean bridges one inexact reading."""
        return self.last.used >= FULL_RATIO or self.used >= FULL_RATIO

    def part_to_shed(self, idlest: float) -> float:
        """The part of its load to shed now, given the utilisation of its idlest target."""
        if not self.is_out_of_time:
            return self.to_shed
        beyond_quarter = (1.0 - idlest) / 2 - SHED_RATIO
        if self.shared_s > WAIT_MIN_S:
            return max(SHED_MIN_RATIO, self.to_shed + beyond_quarter)
        return self.to_shed + max(0.0, beyond_quarter)

    def has_unusual_backlog(self, fleet_mean: float) -> bool:
        """Whether its backlog shows it as full.

        A bounded queue that stays full neither outgrows its usual drop nor shows a smaller one.
        Earlier batches would hide it for ever, so they count only until `WAIT_MAX_S` has passed.
        """
        drop = self._backlog_drop
        if self._backlog_constant_s >= WAIT_MAX_S:
            drop = min(drop, 1.0)
        usual = max(BACKLOG_DROPS * drop, BACKLOG_OVER_MEAN * fleet_mean)
        is_shrinking = self.last.backlog < FULL_RATIO * self.backlog
        return self.last.backlog > usual and not is_shrinking

    def add_to_means(self, usage: Usage, window_s: float) -> None:
        """Add a heartbeat that covers `window_s`."""
        weight = window_s / (RECENT_S + window_s)
        self.used += weight * (usage.used - self.used)
        self.backlog += weight * (usage.backlog - self.backlog)
        drop = self.last.backlog - usage.backlog
        self._backlog_constant_s = 0.0 if drop else self._backlog_constant_s + window_s
        if drop > 0.0 and not self.next_round_s:
            self._backlog_drop += weight * (drop - self._backlog_drop)
        self.last = usage

    def recover(self, window_s: float) -> None:
        """Record that it has had time left for `window_s`."""
        self.full_s, self.next_round_s, self.to_shed = 0.0, 0.0, SHED_RATIO
        self.backoff = max(1.0, self.backoff * 0.5 ** (window_s / BACKOFF_HALF_LIFE_S))


class OverloadTracker:
    """The executors of one namespace."""

    def __init__(self) -> None:
        self.executors: dict[str, Overload] = {}
        self.full: set[str] = set()
        """Those whose last heartbeat showed no time left."""
        self.due: set[str] = set()
        """Those whose wait is over."""
        self.wants_pass = False
        """Set when one becomes due, until the balancer has scheduled a pass."""
        self.unexplained_at: dict[str, float] = {}
        """When each last had to shed load although its loads showed room."""
        self._shared_waits: dict[str, SharedWait] = {}
        self._backlog_sum = 0.0
        self._variance_s = 0.0
        self._observed_s = 0.0

    @property
    def is_between_rounds(self) -> bool:
        """Whether an executor that has shed load may soon have to shed more."""
        overloads = map(self.executors.__getitem__, self.full)
        return any(one.next_round_s and one.full_s < WAIT_MAX_S for one in overloads)

    def measured(self, executor: str) -> Overload | None:
        """The executor's state, unless it is unmeasured or has not been heard yet."""
        overload = self.executors.get(executor)
        return None if overload is None or overload.last.pause_s is None else overload

    def observe(self, executor: str, usage: Usage, now: float, interval_s: float) -> None:
        """Record a heartbeat. One that is early says too little, and a late one counts once."""
        overload = self.executors.get(executor)
        if overload is None:
            overload = self.executors[executor] = Overload(usage, now - interval_s, usage.used)
        window_s = min(now - overload.heard_at, interval_s)
        if window_s < interval_s / 4:
            return
        overload.heard_at = now
        self._add_to_variance(overload, usage, window_s)
        self._backlog_sum -= overload.backlog
        overload.add_to_means(usage, window_s)
        self._backlog_sum += overload.backlog
        mean_backlog = self._backlog_sum / len(self.executors)
        if overload.is_out_of_time or (
            usage.backlog and overload.has_unusual_backlog(mean_backlog)
        ):
            self._record_full(executor, overload, window_s)
        elif overload.full_s or overload.backoff > 1.0:
            overload.recover(window_s)
            self.full.discard(executor)
            self.due.discard(executor)

    def _add_to_variance(self, overload: Overload, usage: Usage, window_s: float) -> None:
        """Only drops count, as a rise may begin an overload. A drop after a move does not."""
        has_moves = overload.next_round_s or usage.shards != overload.last.shards
        if has_moves or overload.last.pause_s is None:
            return
        drop = max(0.0, overload.last.used - usage.used)
        self._observed_s = min(self._observed_s, VARIANCE_SPAN_S) + window_s
        weight = window_s / self._observed_s
        self._variance_s += weight * (drop * drop * window_s - self._variance_s)

    def _record_full(self, executor: str, overload: Overload, window_s: float) -> None:
        self.full.add(executor)
        overload.full_s += window_s
        overload.chance_s = _clamp(WAIT_VARIANCES * self._variance_s)
        shared = self._shared_wait(overload)
        if overload.own_wait_s <= overload.full_s <= WAIT_MAX_S:  # the shared wait could delay it
            shared.interrupt_calm(overload.heard_at)
        overload.shared_s = _clamp(shared.seconds(overload.heard_at))
        if overload.due_s < 0.0:
            self.due.discard(executor)
        elif executor not in self.due:
            self.due.add(executor)
            self.wants_pass = True

    def _shared_wait(self, overload: Overload) -> SharedWait:
        initial = SharedWait(WAIT_MIN_S / 2, 2 * WAIT_MAX_S)
        return self._shared_waits.setdefault(overload.last.pool, initial)

    def pass_on_backoff(self, source: str, targets: Iterable[str]) -> None:
        """Give the targets of a round the backoff that its source will have afterwards."""
        backoff = 2.0 * self.executors[source].backoff
        for target in filter(None, map(self.executors.get, targets)):
            target.backoff = max(target.backoff, backoff)
            target.took_at = target.heard_at

    def end_round(self, executor: str) -> None:
        """Let a due executor wait for the effect of its moves, and twice as long the next time."""
        overload = self.executors[executor]
        if not overload.next_round_s:
            follows = overload.heard_at - overload.full_s < overload.took_at + FOLLOWS_S
            self._shared_wait(overload).record_overload(overload.heard_at, follows_round=follows)
        overload.next_round_s = overload.full_s + max(overload.backoff_s, overload.shared_s)
        overload.backoff *= 2.0
        overload.to_shed = SHED_RATIO
        self.due.discard(executor)

    def forget(self, executor: str) -> None:
        """Drop an incarnation that has ended."""
        self.full.discard(executor)
        self.due.discard(executor)
        self.unexplained_at.pop(executor, None)
        if (ended := self.executors.pop(executor, None)) is not None:
            self._backlog_sum -= ended.backlog
