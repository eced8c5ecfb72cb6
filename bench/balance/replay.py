"""Compares balancing methods on changing loads: eight weeks of hourly flights on ten executors.

A shard is one carrier's route, and its load is its departures per hour. The methods are static
hashing, the balancing rules that Uber and Mergify published, and our planner, by default and with
two water marks.

Every method starts from a hashed placement, and may move a few shards once per hour from the second
day on. All plan with past loads only, smoothed by the leader's own `LoadTracker`.

From the third day on, each hour gets a score, its *excess*: the fraction by which the hottest
executor's load over the last 24 hours is above the best possible. The table shows the mean excess
and the number of moves. Lower is better for both.
"""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from bench.balance.methods import Hashing, MergifyRule, Method, UberRule
from bench.balance.ours import OurPlanner
from bench.balance.placement import Placement, executor_name, hottest_load_bound
from coordinator.core.planner import WaterMarks
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.demo.workload import SERIES as FLIGHTS_FILE
from shard_coordinator.transfer.sheet import read_sheet
from tests.rig.results import Table

EXECUTOR_COUNT: Final = 10
HOUR_S: Final = 3600.0
DAY_H: Final = 24
SMOOTHING_HORIZONS_H: Final = (72, 24)
"""One table row each. The horizon is the time in which a report's weight decays to 1/e."""

HourlyLoads = Sequence[Mapping[str, float]]
"""For each hour, the load of every shard."""


class Score(NamedTuple):
    """The result of one method over the whole replay."""

    mean_excess: float
    move_count: int


def read_flights() -> HourlyLoads:
    """Read the demo's flight data, a CSV file with one row per route.

    The column `cells_every_hour` lists the route's departures as hour:count, such as `5:1 6:2`.
    """
    sheet = read_sheet(FLIGHTS_FILE, required=("cells_every_hour",))
    routes: dict[str, dict[int, float]] = {}
    for row in sheet.rows:
        pairs = (cell.split(":") for cell in sheet.text(row, "cells_every_hour").split())
        routes[sheet.text(row, "key")] = {int(hour): float(count) for hour, count in pairs}
    last_hour = max(max(count_by_hour) for count_by_hour in routes.values())
    hourly_loads = []
    for hour in range(last_hour + 1):
        loads = {key: count_by_hour.get(hour, 0.0) for key, count_by_hour in routes.items()}
        hourly_loads.append(loads)
    return hourly_loads


def replay(hourly_loads: HourlyLoads, method: Method, horizon_h: float, cooldown_h: float) -> Score:
    """Score a method. Loads are smoothed over `horizon_h`; a moved shard rests for `cooldown_h`."""
    placement = Placement.by_hash(hourly_loads[0], EXECUTOR_COUNT)
    tracker = LoadTracker(horizon_s=horizon_h * HOUR_S, interval_s=HOUR_S)
    last_day_loads = dict.fromkeys(hourly_loads[0], 0.0)  # each shard's sum over the last 24 hours
    last_move_hour: dict[str, int] = {}
    excesses, move_count = [], 0
    for hour, loads in enumerate(hourly_loads):
        _report_loads(tracker, placement, loads, now_s=(hour + 1) * HOUR_S)
        for key, load in loads.items():
            load_a_day_ago = hourly_loads[hour - DAY_H][key] if hour >= DAY_H else 0.0
            last_day_loads[key] += load - load_a_day_ago
        if hour >= 2 * DAY_H:
            excesses.append(_excess(placement.owner_by_key, last_day_loads))
        if hour >= DAY_H:
            # The method sees the present owners with the smoothed loads.
            placement = Placement(tracker.means(), placement.owner_by_key, EXECUTOR_COUNT)
            in_cooldown = {key for key in last_move_hour if hour - last_move_hour[key] < cooldown_h}
            for moved_key in method.run_pass(placement, in_cooldown):
                last_move_hour[moved_key] = hour
                move_count += 1
    return Score(fmean(excesses), move_count)


def _report_loads(
    tracker: LoadTracker, placement: Placement, loads: Mapping[str, float], now_s: float
) -> None:
    """Let each executor report the loads of its shards, as it would in a heartbeat."""
    for number, shards in enumerate(placement.shards_by_executor):
        report = {shard.key: loads[shard.key] for shard in shards}
        tracker.record_loads(executor_name(number), loads=report, owned=report.keys(), now=now_s)


def _excess(owner_by_key: Mapping[str, int], loads: Mapping[str, float]) -> float:
    hottest_load = Placement(loads, owner_by_key, EXECUTOR_COUNT).hottest_load
    return hottest_load / hottest_load_bound(loads, EXECUTOR_COUNT) - 1.0


def fixed_marks(hourly_loads: HourlyLoads) -> WaterMarks:
    """Return the marks of `MergifyRule` as multiples of the whole replay's mean executor load.

    That rule follows the mean from hour to hour. A policy's marks are fixed loads.
    """
    mean = fmean(sum(loads.values()) for loads in hourly_loads) / EXECUTOR_COUNT
    rule = MergifyRule()
    return WaterMarks(high=rule.high_mark * mean, low=rule.low_mark * mean)


def compare(hourly_loads: HourlyLoads) -> Table:
    """Return a row per smoothing horizon, with each method's mean excess and number of moves."""
    lines, marks = [], fixed_marks(hourly_loads)
    for horizon_h in SMOOTHING_HORIZONS_H:
        scores = [
            replay(hourly_loads, Hashing(), horizon_h, cooldown_h=0),
            # Uber's and Mergify's published cooldowns end before the next hourly pass.
            replay(hourly_loads, UberRule(), horizon_h, cooldown_h=0),
            replay(hourly_loads, MergifyRule(), horizon_h, cooldown_h=0),
            # The coordinator's default cooldown is a quarter of the horizon.
            replay(hourly_loads, OurPlanner(), horizon_h, cooldown_h=horizon_h / 4),
            replay(hourly_loads, OurPlanner(marks=marks), horizon_h, cooldown_h=horizon_h / 4),
        ]
        cells = [f"{100 * score.mean_excess:.1f} % ({score.move_count})" for score in scores]
        lines.append([f"Smoothed over {horizon_h} h", *cells])
    heading = "Excess over the lower bound (number of moves)"
    methods = ["Hashing", "Uber rule", "Mergify rule", "Ours", "Ours, two marks"]
    return Table(head=[heading, *methods], lines=lines)
