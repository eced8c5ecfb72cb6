"""Smooths the reported loads of shards, and keeps executors' saturation signals.

A shard's load is an exponentially weighted mean, because means add up across shards and peaks do
not. The load follows the shard when it moves. A report affects only shards that its sender owns.

Such a mean still varies with a periodic load. For a shard that is busy half of the time, it varies
by about a quarter of the busy load if the horizon is one cycle, and by under 2 % at 16 cycles.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import exp, fsum, inf
from operator import truediv
from typing import cast

from coordinator.core.model.reports import ProcessSignals
from coordinator.core.tracking.loads.shift import SAMPLE_S, LoadShift
from coordinator.core.tracking.loads.table import (
    BLOCK_MAX,
    UNMEASURED,
    LoadBlock,
    LoadTable,
    observed_s,
    weight_of,
)

# Loads are clamped to this, so that sums and squares over a million shards stay finite
# and one absurd value cannot break the planner.
LOAD_MAX = 1e15

# A report this soon after the previous one is ignored, because such a small weight
# would lose precision.
WINDOW_MIN_S = 1e-6

# The mean shard load is estimated from at most this many shards.
MEAN_SAMPLE_MAX = 4_096

# An executor's recent load is smoothed over about this long: a few heartbeats.
RECENT_S = 5.0

# The loads of at most this many shards are kept from each executor's last report.
REPORT_SAMPLE_MAX = 256

# A mean that is raised to an earlier value counts as at most this many seconds of reports, because
# that value may be out of date.
RAISED_S = 600.0

# A running shard counts as idle after this many heartbeat intervals without a load.
IDLE_AFTER_INTERVALS = 3

# A mean event loop lag of this much indicates strain.
STRAINED_LAG_S = 0.1

# Consecutive reports of strain that count as saturation: six seconds by default.
STRAINED_REPORTS = 3

# Marks a shard missing from a report. None means listed without a load.
_ABSENT = -1.0


@dataclass(slots=True)
class RecentLoad:
    """An executor's load over its last few reports. The tracker updates it in place."""

    total: float
    top: float
    """The load of its heaviest shard."""


def _is_strained(before: ProcessSignals | None, signals: ProcessSignals) -> bool:
    """Whether the event loop lags, or a backlog is not shrinking."""
    if (signals.event_loop_lag_s or 0.0) >= STRAINED_LAG_S:
        return True
    previous = 0.0 if before is None else before.backlog or 0.0
    return (signals.backlog or 0.0) >= previous > 0.0


@dataclass(slots=True)
class ExecutorLoads:
    """A live view of the smoothed loads of the shards in one complete report."""

    _block: LoadBlock

    @property
    def keys(self) -> Sequence[str]:
        """The shard keys."""
        return self._block.keys

    @property
    def means(self) -> Sequence[float]:
        """The loads in key order, as an array: a list of a million takes 30 ms to free."""
        return self._block.means

    @property
    def total(self) -> float:
        """The sum of the means."""
        return self._block.total

    @property
    def measured_at(self) -> float:
        """A lower bound on when each shard was last measured."""
        return self._block.measured_at


class LoadTracker:
    """The smoothed load of every shard of one namespace.

    Each shard has a weighted sum of its reports, the total weight, and the time of the last
    report. Sum divided by weight is an unbiased mean: the first report counts in full.
    """

    def __init__(self, horizon_s: float, interval_s: float) -> None:
        """`interval_s` is the heartbeat interval, which a first report is assumed to cover."""
        self.full: Container[str] = ()
        """A live view of the executors that have no time left."""
        self._horizon_s = horizon_s
        self._interval_s = interval_s
        self._reported_at: dict[str, float] = {}
        self._process: dict[str, ProcessSignals] = {}
        self._strained: dict[str, int] = {}
        self._means = LoadTable()
        # The block of each executor whose last report had a load for every shard.
        self._blocks: dict[str, LoadBlock] = {}
        self._recent: dict[str, RecentLoad] = {}
        self._latest: dict[str, float] = {}
        self._report_samples: dict[str, tuple[Sequence[str], int, list[float]]] = {}
        self._recent_mean = (0, 0.0)  # cached for one value of `_report_count`
        self._mean: float | None = None  # cached, because each placement reads it
        self._shifts: dict[str, LoadShift] = {}
        self._no_load_since: dict[str, dict[str, float]] = {}
        self._report_count = 0
        self._changed: set[str] | None = None

    def __len__(self) -> int:
        return len(self._means)

    @property
    def horizon_s(self) -> float:
        """The time in which a report's weight decays to 1/e."""
        return self._horizon_s

    def set_horizon(self, horizon_s: float) -> None:
        """Change the horizon, keeping means and observed times."""
        if horizon_s == self._horizon_s:
            return
        self._means.rescale(horizon_s, self._horizon_s)
        self._horizon_s = horizon_s

    def set_interval(self, interval_s: float) -> None:
        """Change the time that a first report is assumed to cover."""
        self._interval_s = interval_s

    def record_loads(
        self,
        executor: str,
        loads: Mapping[str, float | None],
        owned: Collection[str],
        now: float,
    ) -> None:
        """Update the means of the `owned` shards from a heartbeat that lists shards.

        A load that is None, negative or not finite leaves the mean unchanged. An owned shard that
        is missing from `loads` counts as zero. Shards that are not owned are ignored, which
        bounds memory.

        The report covers the time since the previous one, or one heartbeat interval if it is the
        first. It is ignored if the clock has not advanced.
        """
        window_s = self._close_window(executor, now)
        if window_s is None:
            return
        fresh = weight_of(window_s, self._horizon_s)
        kept = 1.0 - fresh
        unreported: list[float] = []
        reported: list[float] = []
        means = self._means
        keys: list[str] = []
        totals: list[float] = []
        weights: list[float] = []
        for key in owned:
            load = loads.get(key, _ABSENT)
            if load is None:
                unreported.append(self.smoothed(key) or 0.0)
                continue
            if load is _ABSENT:
                load = 0.0
            elif not 0.0 <= load < inf:
                continue
            elif load > LOAD_MAX:
                load = LOAD_MAX
            total, weight, _ = means.get(key) or UNMEASURED
            keys.append(key)
            reported.append(load)
            totals.append(total * kept + fresh * load)
            weights.append(weight * kept + fresh)
        if keys:  # an empty report changes nothing
            known = reported + unreported
            self._note_report(executor, sum(known), max(known), window_s)
            self._note_shift(executor, keys, reported, sum(map(truediv, totals, weights)), window_s)
        if 0 < len(keys) == len(owned) <= BLOCK_MAX:
            self._blocks[executor] = means.put_block(tuple(owned), totals, weights, now)
            return
        self._blocks.pop(executor, None)
        for key, total, weight in zip(keys, totals, weights, strict=True):
            means.put(key, (total, weight, now))

    def record_same_shards(
        self,
        executor: str,
        keys: tuple[str, ...],
        loads: list[float | None],
        now: float,
        gained: Sequence[str] = (),
    ) -> bool:
        """Record a report of the same `keys` as last time, three times faster than usual.

        `loads` covers `keys` followed by `gained`, all of which the executor must own. Returns
        False, with no change, if the keys or their order differ or a load is missing or invalid.
        """
        block = self._blocks.get(executor)
        if block is None or not block.has_keys(keys):
            return False
        values = cast("list[float]", loads)
        try:  # One sum detects None, NaN and infinity.
            if not (total := sum(values)) <= LOAD_MAX or min(values) < 0.0:
                return False
        except TypeError:
            return False
        window_s = self._close_window(executor, now)
        if window_s is None:
            return not gained
        fresh = weight_of(window_s, self._horizon_s)
        if gained:
            self._means.extend_block(block, gained)
        block.update(values, 1.0 - fresh, fresh, now)
        self._note_report(executor, total, max(values), window_s)
        self._note_shift(executor, block.keys, values, block.total, window_s)
        return True

    def skip_report(self, executor: str, now: float) -> None:
        """Leave out a report, so that the next one counts only for the time that it covers."""
        self._reported_at[executor] = now

    def _note_report(self, executor: str, total: float, top: float, window_s: float) -> None:
        self._note_changed(executor)
        self._latest[executor] = total
        recent = self._recent.get(executor)
        if recent is None:
            recent = self._recent[executor] = RecentLoad(total, top)
        kept = RECENT_S / (self._interval_s + RECENT_S)
        if window_s > self._interval_s:  # a report may cover several heartbeats
            kept **= window_s / self._interval_s
        recent.total += (1.0 - kept) * (total - recent.total)
        recent.top += (1.0 - kept) * (top - recent.top)

    def _note_shift(
        self,
        executor: str,
        keys: Sequence[str],
        loads: list[float],
        smoothed: float,
        window_s: float,
    ) -> None:
        stride = 1 + len(loads) // REPORT_SAMPLE_MAX
        self._report_samples[executor] = (keys, stride, loads[::stride])
        shift, is_full = self._shifts.get(executor), executor in self.full
        if shift is None:
            shift = self._shifts[executor] = LoadShift()
        shift.excess += window_s / (window_s + RECENT_S) * (sum(loads) - smoothed - shift.excess)
        if is_full or shift.is_large(smoothed):
            shift.add_report(keys, loads, window_s, is_full=is_full)
        elif shift.sampled_s:
            shift.end_sample()

    def latest(self, executor: str) -> float:
        """The total of the executor's last report; 0 if there was none."""
        return self._latest.get(executor, 0.0)

    def report_sample(self, executor: str) -> Iterator[tuple[str, float]]:
        """Keys and loads from the executor's last report: all, or evenly spaced ones."""
        keys, stride, loads = self._report_samples.get(executor, ((), 1, []))
        return zip(keys[::stride], loads, strict=True)

    def recent(self, executor: str) -> RecentLoad | None:
        """The executor's recent load; None if this incarnation has reported none."""
        return self._recent.get(executor)

    def recent_mean(self) -> float:
        """The mean recent load of the executors that report one."""
        if self._recent_mean[0] != self._report_count:
            total = sum(recent.total for recent in self._recent.values())
            self._recent_mean = (self._report_count, total / max(1, len(self._recent)))
        return self._recent_mean[1]

    def shift(self, executor: str) -> LoadShift:
        """How the executor's recent reports differ from the smoothed loads."""
        return self._shifts.get(executor) or LoadShift()

    def fresh_loads(self, executor: str, light_ratio: float) -> dict[str, float]:
        """The loads of the executor's sample, by key.

        Shards below `light_ratio` of the total share their load in the proportions of their means.
        A few seconds show only which of them happened to have work, and moving those would shed a
        fraction of what their samples promise.
        """
        sample = self.shift(executor).sample()
        return sample | self._share_among_light(sample, light_ratio)

    def _share_among_light(self, sample: dict[str, float], light_ratio: float) -> dict[str, float]:
        light_max = light_ratio * sum(sample.values())
        means = {key: self.smoothed(key) or 0.0 for key, load in sample.items() if load < light_max}
        load, usual = sum(map(sample.__getitem__, means)), sum(means.values())
        return {key: mean / usual * load for key, mean in means.items()} if usual else {}

    def adopt_sample(self, executor: str, light_ratio: float = 0.0) -> None:
        """Restart the means of the executor's shards from their `fresh_loads`."""
        shift = self._shifts.pop(executor, LoadShift())
        sample = shift.sample()
        light = self._share_among_light(sample, light_ratio)
        weight = weight_of(shift.sampled_s, self._horizon_s)
        # Their proportions are from the old means, so one report must not outweigh them.
        light_weight = weight_of(SAMPLE_S, self._horizon_s)
        for key, load in (sample | light).items():
            if (mean := self._means.get(key)) is None:
                continue
            total, known, at = mean
            # A short sample can miss the work of a shard, which would then seem idle.
            kept = total / known * exp(-shift.sampled_s / RECENT_S)
            known = min(known, light_weight) if key in light else weight
            self._means.put(key, (max(load, kept) * known, known, at))
        self._note_changed(executor)
        self._mean = None

    def raise_means(self, executor: str, loads: Mapping[str, float]) -> None:
        """Raise the means of the executor's shards to these loads."""
        weight_max = weight_of(RAISED_S, self._horizon_s)
        for key, load in loads.items():
            total, weight, at = self._means.get(key) or UNMEASURED
            if total < load * weight:
                weight = min(weight, weight_max)
                self._means.put(key, (load * weight, weight, at))
                self._note_changed(executor)
                self._mean = None

    def fill_idle(
        self, executor: str, keys: Iterable[str], loads: list[float | None], now: float
    ) -> list[float | None]:
        """Return a report's loads with zero for each shard that has had no load for a while.

        Executors omit the load of a shard for which no work was ever counted. A report without any
        load is returned as it is: the executor does not count load, or has no measurement now.
        """
        try:
            sum(cast("list[float]", loads))  # the fastest way to find a None among floats
        except TypeError:
            missing = loads.count(None)
        else:
            self._no_load_since.pop(executor, None)
            return loads
        if missing == len(loads):
            return loads
        before, pairs = self._no_load_since.get(executor, {}), [*zip(keys, loads, strict=True)]
        since = {key: before.get(key, now) for key, load in pairs if load is None}
        self._no_load_since[executor] = since
        idle_from = now - IDLE_AFTER_INTERVALS * self._interval_s
        return [0.0 if load is None and since[key] <= idle_from else load for key, load in pairs]

    def report_keys(self, executor: str) -> tuple[str, ...]:
        """The keys of the report just passed to `record_same_shards`, without copying them."""
        return tuple(self._blocks[executor].keys)

    def last_report(self, executor: str) -> ExecutorLoads | None:
        """The loads of the executor's last report, which may omit newly assigned shards.

        None if the report lacked a load, or another executor has since reported one of its
        shards.
        """
        block = self._blocks.get(executor)
        return None if block is None or not block.is_complete else ExecutorLoads(block)

    def _close_window(self, executor: str, now: float) -> float | None:
        """Close the executor's reporting window and return its length; None if too short."""
        window_s = now - self._reported_at.get(executor, now - self._interval_s)
        if window_s < WINDOW_MIN_S:
            return None
        self._reported_at[executor] = now
        self._report_count += 1
        self._mean = None
        return window_s

    def restart(self, executor: str) -> None:
        """Reset the executor's state, so that its next report counts as the first."""
        self._reported_at.pop(executor, None)
        self._process.pop(executor, None)
        self._strained.pop(executor, None)
        self._recent.pop(executor, None)
        self._latest.pop(executor, None)
        self._report_samples.pop(executor, None)
        self._shifts.pop(executor, None)
        self._no_load_since.pop(executor, None)
        self._note_changed(executor)
        self._blocks.pop(executor, None)

    def free(self) -> Iterator[None]:
        """Free all means in slices."""
        self._blocks.clear()
        while self._report_samples:
            self._report_samples.popitem()
            yield
        yield from self._means.free()

    def take_changed(self) -> set[str] | None:
        """The executors whose means may have changed since the last call; None means all."""
        changed, self._changed = self._changed, set()
        return changed

    def _note_changed(self, executor: str) -> None:
        if self._changed is not None:
            self._changed.add(executor)

    def forget(self, key: str) -> None:
        """Drop a retired shard."""
        self._means.remove(key)
        self._mean = None

    def smoothed(self, key: str) -> float | None:
        """The shard's mean load; None while it was never measured."""
        mean = self._means.get(key)
        return None if mean is None else mean[0] / mean[1]

    def known(self) -> tuple[str, ...]:
        """The keys of all measured shards."""
        return tuple(self._means)

    def loads_of(self, keys: Sequence[str]) -> list[float | None]:
        """The mean loads of these shards, in their order; None for one never measured."""
        result = self._means.means_of(keys)  # usually every shard has been measured
        return [self.smoothed(key) for key in keys] if result is None else [*result]

    def look_up(self, keys: Sequence[str], oldest: float) -> tuple[list[float], int] | None:
        """The mean loads and the number measured since `oldest`; None if any is unmeasured."""
        return self._means.look_up(keys, oldest)

    def count_fresh(self, keys: Iterable[str], oldest: float) -> int:
        """How many of these shards were measured at or after `oldest`."""
        return self._means.count_fresh(keys, oldest)

    def means(self) -> dict[str, float]:
        """The mean load of every measured shard."""
        keys = self.known()
        return dict(zip(keys, self._means.means_of(keys) or (), strict=True))

    def measured_s(self, key: str) -> float:
        """How many seconds of reports the shard's mean is based on."""
        mean = self._means.get(key)
        return 0.0 if mean is None else observed_s(mean[1], self._horizon_s)

    def is_settled(self, key: str, after_s: float) -> bool:
        """Whether the shard's mean is based on at least `after_s` of reports."""
        mean = self._means.get(key)
        return mean is not None and mean[1] >= weight_of(after_s, self._horizon_s)

    def mean(self) -> float:
        """The mean load of a measured shard, which stands in for an unmeasured one; 0 if none."""
        if self._mean is None:
            loads = self._means.means_of(list(islice(self._means, MEAN_SAMPLE_MAX)))
            self._mean = fsum(loads) / len(loads) if loads else 0.0
        return self._mean

    @property
    def report_count(self) -> int:
        """The number of reports recorded, for detecting changes."""
        return self._report_count

    def entries(self, keys: Iterable[str]) -> list[tuple[str, float, float]]:
        """The (key, mean, weight) of each measured shard, as `restore` takes them."""
        return self._means.entries(keys)

    def restore(
        self, entries: Iterable[tuple[str, float, float]], now: float, *, age_s: float = 0.0
    ) -> None:
        """Merge in entries saved `age_s` ago. Restore each entry only once.

        They count as history before the reports already recorded, and their weight decays with
        age. A shard without reports counts as measured at `now`, so its load is usable at once.
        """
        self._changed = self._mean = None
        faded = exp(-age_s / self._horizon_s)
        for key, value, known in entries:
            if not (0.0 < known <= 1.0 and 0.0 <= value <= LOAD_MAX):
                continue
            total, weight, at = self._means.get(key) or (0.0, 0.0, now)
            restored = known * faded * (1.0 - weight)
            if restored > 0.0:
                self._means.put(key, (total + value * restored, weight + restored, at))

    def observe_process(self, executor: str, signals: ProcessSignals) -> None:
        """Store the latest signals, and count consecutive reports of lag or a lasting backlog."""
        is_bad = _is_strained(self._process.get(executor), signals)
        self._strained[executor] = self._strained.get(executor, 0) + 1 if is_bad else 0
        self._process[executor] = signals

    def is_saturated(self, executor: str) -> bool:
        """Whether the executor has more work than its reported load shows.

        This uses event loop lag and backlog, because load is clipped at capacity.
        """
        return self._strained.get(executor, 0) >= STRAINED_REPORTS

    def process(self, executor: str) -> ProcessSignals | None:
        """The executor's latest saturation signals, if any."""
        return self._process.get(executor)
