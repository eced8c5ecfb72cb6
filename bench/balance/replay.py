"""Compares balancing methods on changing loads: eight weeks of hourly flights on ten executors.

A shard is one carrier's route, and its load is its departures per hour. The methods are static
hashing, the balancing rules that Uber and Mergify published, and our planner. A pass is one run of
a method, which may move a few shards. A `Fleet` holds a placement and counts its moves.

Every method starts from a hashed placement, and runs one pass per hour from the second day on. All
plan with past loads only, averaged by the leader's `LoadTracker`. From the third day on, each hour
gets a score: how far the hottest executor's load over the last 24 hours is above the best possible.
"""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from bench.balance.fleet import Fleet, executor_name
from bench.balance.methods import Hashing, Mergify, Method, Uber
from bench.balance.ours import Ours
from coordinator.core.planner import best_possible
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.demo.workload import SERIES
from shard_coordinator.transfer.sheet import read_sheet
from tests.rig.results import Table

EXECUTORS: Final = 10
HOUR_S: Final = 3600.0
DAY_H: Final = 24
HORIZONS_H: Final = (72, 24)
"""The periods over which loads are smoothed, in hours."""

Series = Sequence[Mapping[str, float]]
"""The load of every shard in each hour."""


def read_flights() -> Series:
    """Read the demo's series, whose cells are `hour:count` joined by spaces."""
    sheet = read_sheet(SERIES, required=("cells_every_hour",))
    counts: dict[str, dict[int, float]] = {}
    for row in sheet.rows:
        cells = (cell.split(":") for cell in sheet.text(row, "cells_every_hour").split())
        counts[sheet.text(row, "key")] = {int(hour): float(count) for hour, count in cells}
    hours = range(1 + max(max(by_hour) for by_hour in counts.values()))
    return [{key: counts[key].get(hour, 0.0) for key in counts} for hour in hours]


def replay(
    series: Series, method: Method, horizon_h: float, cooldown_h: float
) -> tuple[float, int]:
    """Run a method over the series, and return its mean excess and its number of moves.

    The excess is the fraction by which the hottest executor is above the best possible placement.
    Loads are smoothed over `horizon_h`, and a moved shard stays in place for `cooldown_h`.
    """
    fleet = Fleet.hashed(series[0], EXECUTORS)
    # The second argument is the interval between load reports.
    tracker = LoadTracker(horizon_h * HOUR_S, HOUR_S)
    past_day = dict.fromkeys(series[0], 0.0)
    moved_at: dict[str, int] = {}
    excess, moves = [], 0
    for hour, loads in enumerate(series):
        # Each executor reports this hour's loads to the tracker.
        for number, shards in enumerate(fleet.shards):
            report = {key: loads[key] for _, key in shards}
            # `report` is passed twice: as the loads, and as the keys that the executor owns.
            tracker.record_loads(executor_name(number), report, report, (hour + 1) * HOUR_S)
        # Keep each shard's sum over the last 24 hours.
        for key, load in loads.items():
            past_day[key] += load - (series[hour - DAY_H][key] if hour >= DAY_H else 0.0)
        if hour < DAY_H:
            continue
        # Score the placement that the earlier passes left.
        if hour >= 2 * DAY_H:
            # Every capacity is 1.0, so `max` is a lower bound on the hottest executor's load.
            best = best_possible(past_day, [1.0] * EXECUTORS).max
            excess.append(Fleet(past_day, fleet.owners, EXECUTORS).hottest / best - 1.0)
        # Run one pass on the smoothed loads.
        fleet = Fleet(tracker.means(), fleet.owners, EXECUTORS)
        in_cooldown = {key for key in moved_at if hour - moved_at[key] < cooldown_h}
        moved_at.update(dict.fromkeys(method.run_pass(fleet, in_cooldown), hour))
        moves += fleet.moves
    return fmean(excess), moves


def compare(series: Series) -> Table:
    """Return a row per smoothing horizon, with each method's mean excess and number of moves."""
    lines = []
    for horizon_h in HORIZONS_H:
        # Uber's and Mergify's published cooldowns end before the next pass.
        other_methods = (Hashing(), Uber(), Mergify())
        results = [replay(series, method, horizon_h, cooldown_h=0) for method in other_methods]
        # A quarter of the horizon is the balancer's default cooldown.
        results.append(replay(series, Ours(), horizon_h, cooldown_h=horizon_h / 4))
        cells = [f"{100 * excess:.1f} % ({moves})" for excess, moves in results]
        lines.append([f"Smoothed over {horizon_h} h", *cells])
    return Table(
        [
            "Excess over the lower bound (number of moves)",
            "Hashing",
            "Uber rule",
            "Mergify rule",
            "Ours",
        ],
        lines,
    )
