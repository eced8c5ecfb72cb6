"""Plays a series of changing loads on ten executors, and scores a balancing method on it.

A series gives each shard a load for each *step*, such as an hour. A *window* is 24 steps. Every
method starts from a hashed placement, and may move shards after each step from the second window
on. All plan with past loads only, smoothed by the leader's own `LoadTracker`.

From the third window on, each step is scored by the loads of the last window.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple

from bench.balance.methods import MergifyRule, Method
from bench.balance.placement import Placement, hottest_load_bound
from coordinator.core.planner import WaterMarks
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.demo.workload import SERIES as FLIGHTS_FILE
from shard_coordinator.transfer.sheet import Sheet, read_sheet

EXECUTOR_COUNT: Final = 10
MINUTE_S: Final = 60.0
HOUR_S: Final = 3600.0
DAY_H: Final = 24
WINDOW_STEPS: Final = 24
HORIZONS_STEPS: Final = (72, 24)
"""A series is played once for each. A report's weight decays to 1/e in this many steps."""
CALLS_STEP_MINUTES: Final = 5
STEPS_MAX: Final = 10_000

Series = Sequence[Mapping[str, float]]
"""For each step, the load of every shard."""


class Score(NamedTuple):
    """The result of one method in one case. Lower is better."""

    excess: float
    """The fraction by which the hottest executor is above the lower bound; a mean in a replay."""
    move_count: int
    moved_ratio: float
    """The moved load as a fraction of all load."""


def read_flights() -> Series:
    """Read the demo's flight data: the departures per hour on each carrier's route."""
    column = "cells_every_hour"
    return _parse_series(read_sheet(FLIGHTS_FILE, required=(column,)), column, cells_per_step=1)


def read_calls(path: Path) -> dict[str, Series]:
    """Read each key's calls per minute and their mean duration, as two series."""
    column = "cells_every_minute"
    sheet = read_sheet(path, required=("mean_ms", column))
    calls = _parse_series(sheet, column, CALLS_STEP_MINUTES)
    mean_ms = {sheet.text(row, "key"): sheet.number(row, "mean_ms") for row in sheet.rows}
    run_time = [{key: count * mean_ms[key] for key, count in step.items()} for step in calls]
    return {"Calls": calls, "Run time": run_time}


def _parse_series(sheet: Sheet, column: str, cells_per_step: int) -> Series:
    """Parse a column of time:count cells, such as `5:1 6:2`. Raises ValueError for bad data."""
    keys = [sheet.text(row, "key") for row in sheet.rows]
    counts_by_step: dict[int, dict[str, float]] = {}
    for key, row in zip(keys, sheet.rows, strict=True):
        for cell in sheet.text(row, column).split():
            time, _, count = cell.partition(":")
            if not (time.isdecimal() and count.isdecimal()):
                raise ValueError(f"{sheet.name}: expected time:count for {key!r}, got {cell!r}")
            counts = counts_by_step.setdefault(int(time) // cells_per_step, {})
            counts[key] = counts.get(key, 0.0) + float(count)
    steps = max(counts_by_step, default=0) + 1
    if not 2 * WINDOW_STEPS < steps <= STEPS_MAX:
        low, high = 2 * WINDOW_STEPS * cells_per_step, STEPS_MAX * cells_per_step - 1
        raise ValueError(f"{sheet.name}: the last time in {column} must be {low} to {high}")
    return [dict.fromkeys(keys, 0.0) | counts_by_step.get(step, {}) for step in range(steps)]


class Replay:
    """A series with one smoothing horizon. It holds what is the same for every method."""

    def __init__(self, series: Series, step_s: float, horizon_steps: int) -> None:
        self._series, self._step_s, self._horizon_steps = series, step_s, horizon_steps
        tracker = LoadTracker(horizon_s=horizon_steps * step_s, interval_s=step_s)
        self._smoothed: list[dict[str, float]] = []
        self._windows: list[dict[str, float]] = []
        for count, loads in enumerate(series, start=1):
            tracker.record_loads("all", loads=loads, owned=loads.keys(), now=count * step_s)
            self._smoothed.append(tracker.means())
            window = series[max(0, count - WINDOW_STEPS) : count]
            self._windows.append({key: sum([step[key] for step in window]) for key in loads})
        self._bounds = [hottest_load_bound(window, EXECUTOR_COUNT) for window in self._windows]

    def score(self, method: Method, *, has_cooldown: bool) -> Score:
        """Play the series. The cooldown is the coordinator's default, a quarter of the horizon."""
        cooldown_steps = self._horizon_steps / 4 if has_cooldown else 1
        owner_by_key = Placement.by_hash(self._series[0], EXECUTOR_COUNT).owner_by_key
        moved_at: dict[str, int] = {}
        excesses, move_count, moved_ratio = [], 0, 0.0
        for step in range(WINDOW_STEPS, len(self._series)):
            if step >= 2 * WINDOW_STEPS:
                excesses.append(self._excess(owner_by_key, step))
            placement = Placement(self._smoothed[step], owner_by_key, EXECUTOR_COUNT)
            moved_at = {key: at for key, at in moved_at.items() if step - at < cooldown_steps}
            # One pass for each minute, so that long steps do not slow the rules with small passes.
            for _ in range(round(self._step_s / MINUTE_S)):
                moved = method.run_pass(placement, in_cooldown=moved_at)
                if not moved:
                    break
                moved_at |= dict.fromkeys(moved, step)
            owner_by_key = placement.owner_by_key
            move_count += placement.move_count
            moved_ratio += placement.moved_ratio
        return Score(fmean(excesses), move_count, moved_ratio)

    def _excess(self, owner_by_key: Mapping[str, int], step: int) -> float:
        executor_loads = [0.0] * EXECUTOR_COUNT
        for key, load in self._windows[step].items():
            executor_loads[owner_by_key[key]] += load
        return max(executor_loads) / self._bounds[step] - 1.0 if self._bounds[step] else 0.0

    def fixed_marks(self) -> WaterMarks:
        """Return the marks of `MergifyRule` as multiples of the whole series' mean executor load.

        That rule follows the mean from step to step. A policy's marks are fixed loads.
        """
        mean = fmean(sum(loads.values()) for loads in self._series) / EXECUTOR_COUNT
        rule = MergifyRule()
        return WaterMarks(high=rule.high_mark * mean, low=rule.low_mark * mean)


def replays_of(name: str, series: Series, step_s: float) -> dict[str, Replay]:
    """Return a replay for each horizon, by a label that names it."""
    return {
        f"{name}, {steps * step_s / HOUR_S:g} h": Replay(series, step_s, steps)
        for steps in HORIZONS_STEPS
    }
