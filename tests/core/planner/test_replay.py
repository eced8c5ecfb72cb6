"""Load smoothing and the planner together leave periodic load alone once it is balanced.

Each simulated step reports loads to a `LoadTracker`, which averages them over a horizon, and plans
moves from those averages. A moved shard then stays in place for a cooldown. The first test replays
eight weeks of real hourly flight departures, and the second generates square waves.
"""

import gzip
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core.planner import PlanExecutor, PlanShard, ShardHold, hash_place
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.demo.workload import SERIES
from tests.core.planner.fleets import plan_fine_tuning, waterfill

pytestmark = pytest.mark.long

EXECUTORS = [f"e{at}" for at in range(10)]
HOURS = 1344
WINDOW = 24  # hours over which an executor's load is judged: one turn of the daily rhythm
COOLDOWN_H = 18  # a quarter of the horizon


def flights() -> dict[str, list[float]]:
    """Departures by shard and hour."""
    series: dict[str, list[float]] = {}
    with gzip.open(SERIES, "rt") as lines:
        next(lines)
        for line in lines:
            key, cells = line.rstrip("\n").split(",")
            series[key] = [0.0] * HOURS
            for cell in cells.split():
                hour, count = cell.split(":")
                series[key][int(hour)] = float(count)
    return series


def replay_flights(horizon_h: float, *, is_balanced: bool) -> tuple[float, int]:
    """Replay all hours from a hashed placement, with or without balancing.

    Returns the mean fraction by which the hottest executor exceeds the best possible, and the total
    number of moves.
    """
    series = flights()
    owner_of = hash_place(series, EXECUTORS)
    tracker = LoadTracker(horizon_h, interval_s=1.0)
    executors = [PlanExecutor(executor) for executor in EXECUTORS]
    moved_at: dict[str, int] = {}
    # Each shard's total load over the last `WINDOW` hours.
    window = dict.fromkeys(series, 0.0)
    excess, moves = [], 0
    for hour in range(HOURS):
        owned: dict[str, dict[str, float | None]] = {executor: {} for executor in EXECUTORS}
        for key, loads in series.items():
            owned[owner_of[key]][key] = loads[hour]
            window[key] += loads[hour] - (loads[hour - WINDOW] if hour >= WINDOW else 0.0)
        for executor, loads_now in owned.items():
            tracker.record_loads(executor, loads_now, loads_now.keys(), float(hour))
        # Compare the hottest executor with the best possible, both over that window.
        if hour >= WINDOW:
            load_by_executor = dict.fromkeys(EXECUTORS, 0.0)
            for key, load in window.items():
                load_by_executor[owner_of[key]] += load
            excess.append(
                max(load_by_executor.values()) / waterfill(window, len(EXECUTORS)).max - 1.0
            )
        if not is_balanced:
            continue
        # Plan from the smoothed loads. Recently moved and barely measured shards stay in place.
        shards: dict[str, list[PlanShard]] = {executor: [] for executor in EXECUTORS}
        for key, load in tracker.means().items():
            is_in_cooldown = hour - moved_at.get(key, -COOLDOWN_H) < COOLDOWN_H
            hold = ShardHold.COOLDOWN if is_in_cooldown else None
            if not tracker.is_settled(key, WINDOW):
                hold = ShardHold.UNMEASURED
            shards[owner_of[key]].append(PlanShard(key, load, hold))
        plan = plan_fine_tuning(executors, shards, start_gap=0.2, stop_gap=0.1, budget=3)
        for move in plan.moves:
            owner_of[move.key] = move.target
            moved_at[move.key] = hour
        moves += len(plan.moves)
    return sum(excess) / len(excess), moves


def test_fewer_than_twenty_moves_in_eight_weeks_keep_a_periodic_load_near_the_optimum() -> None:
    excess_without_balancing, _ = replay_flights(horizon_h=72.0, is_balanced=False)
    excess, moves = replay_flights(horizon_h=72.0, is_balanced=True)
    # The hottest executor is over 50 % above the best possible with hashing alone, and under 7.5 %
    # with balancing.
    assert excess_without_balancing > 0.5
    assert excess < 0.075
    assert moves < 20


@st.composite
def oscillations(draw: st.DrawFn) -> tuple[list[float], list[int], float, int]:
    """Draw the shards' base loads and phases, and the amplitude and period that they share."""
    loads = draw(st.lists(st.floats(0.1, 10.0), min_size=3, max_size=24))
    period = draw(st.integers(2, 12))
    begins = draw(st.lists(st.integers(0, period - 1), min_size=len(loads), max_size=len(loads)))
    return loads, begins, draw(st.sampled_from([0.2, 0.6, 1.0])), period


@settings(max_examples=12, deadline=None)
@given(oscillations(), st.integers(2, 5))
def test_oscillating_loads_are_balanced_once_and_then_left_alone(
    oscillation: tuple[list[float], list[int], float, int], executors: int
) -> None:
    loads, phases, amplitude, period = oscillation
    names = EXECUTORS[:executors]
    keys = [f"s{at}" for at in range(len(loads))]
    owner_of = {key: names[at % executors] for at, key in enumerate(keys)}
    horizon, cooldown = 4.0 * period, float(period)  # a quarter of the horizon, as by default
    tracker = LoadTracker(horizon, interval_s=1.0)
    moved_at: dict[str, list[int]] = {key: [] for key in keys}
    steps = 30 * period
    for step in range(steps):
        # Report this step's loads: high for half of the period, and low for the rest.
        report: dict[str, dict[str, float | None]] = {name: {} for name in names}
        for key, load, phase in zip(keys, loads, phases, strict=True):
            is_high = (step + phase) % period < (period + 1) // 2
            report[owner_of[key]][key] = load * (1.0 + (amplitude if is_high else -amplitude))
        for name, held in report.items():
            tracker.record_loads(name, held, held.keys(), float(step))
        # Plan from the smoothed loads, leaving recently moved shards in place.
        shards: dict[str, list[PlanShard]] = {name: [] for name in names}
        for key in keys:
            has_cooldown = any(step - at < cooldown for at in moved_at[key][-1:])
            load = tracker.smoothed(key) or 0.0
            shards[owner_of[key]].append(
                PlanShard(key, load, ShardHold.COOLDOWN if has_cooldown else None)
            )
        if step >= 2 * period:  # like a new leader, collect loads before moving anything
            plan = plan_fine_tuning(
                [PlanExecutor(n) for n in names], shards, start_gap=0.2, stop_gap=0.1, budget=4
            )
            for move in plan.moves:
                owner_of[move.key] = move.target
                moved_at[move.key].append(step)
    # No shard moved again within its cooldown.
    for move_steps in moved_at.values():
        assert all(b - a >= cooldown for a, b in pairwise(move_steps))
    # At most two moves per shard on average, and none in the second half of the run.
    assert sum(map(len, moved_at.values())) <= 2 * len(keys)
    assert not any(at > steps // 2 for move_steps in moved_at.values() for at in move_steps)
