"""Load smoothing and the planner together leave periodic load alone once it is balanced.

The first test replays eight weeks of real hourly flight departures, and the second generates square
waves. Time is counted in steps, and each step has one load report and at most one balancing pass.
"""

import gzip
from collections import defaultdict
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core.planner import PlanShard, ShardHold, hash_place
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.demo.workload import SERIES
from tests.core.planner.fleets import bound_for_equal_executors, fleet_with_shards, plan_tuning

pytestmark = pytest.mark.long

DAY_H = 24
EIGHT_WEEKS_H = 8 * 7 * DAY_H


class Balancer:
    """Plans from loads that are averaged over `horizon` steps, and applies its moves at once."""

    def __init__(self, executors: list[str], owner_by_key: dict[str, str], horizon: float) -> None:
        self.executors = executors
        self.owner_by_key = owner_by_key
        self.cooldown = horizon / 4  # as in the default policy
        self.move_steps_by_key: dict[str, list[int]] = defaultdict(list)
        self._tracker = LoadTracker(horizon_s=horizon, interval_s=1.0)

    @property
    def move_count(self) -> int:
        return sum(len(steps) for steps in self.move_steps_by_key.values())

    def report_loads(self, step: int, load_by_key: dict[str, float]) -> None:
        for executor in self.executors:
            loads = {
                key: load for key, load in load_by_key.items() if self.owner_by_key[key] == executor
            }
            self._tracker.record_loads(executor, loads, owned=loads.keys(), now=float(step))

    def run_pass(self, step: int, budget: int, measured_steps_min: int = 0) -> None:
        """Make up to `budget` moves. Recently moved and barely measured shards stay in place."""
        shards: dict[str, list[PlanShard]] = {executor: [] for executor in self.executors}
        for key, mean_load in self._tracker.means().items():
            move_steps = self.move_steps_by_key[key]
            hold = None
            if not self._tracker.is_settled(key, measured_steps_min):
                hold = ShardHold.UNMEASURED
            elif move_steps and step - move_steps[-1] < self.cooldown:
                hold = ShardHold.COOLDOWN
            shards[self.owner_by_key[key]].append(PlanShard(key, mean_load, hold))
        # Start if a move closes a load gap of 20 % of the mean, and go on down to gaps of 10 %.
        plan = plan_tuning(fleet_with_shards(**shards), start_gap=0.2, stop_gap=0.1, budget=budget)
        for move in plan.moves:
            self.owner_by_key[move.key] = move.target
            self.move_steps_by_key[move.key].append(step)


def read_departures() -> dict[str, list[float]]:
    """Return each route's departures in every hour. Lines are like `KEY,5:1 6:2` (hour:count)."""
    departures = {}
    with gzip.open(SERIES, "rt") as lines:
        next(lines)  # the header
        for line in lines:
            key, cells = line.rstrip("\n").split(",")
            departures[key] = [0.0] * EIGHT_WEEKS_H
            for cell in cells.split():
                hour, count = cell.split(":")
                departures[key][int(hour)] = float(count)
    return departures


def excess_of_hottest(
    load_by_key: dict[str, float], owner_by_key: dict[str, str], executor_count: int
) -> float:
    """The fraction by which the hottest executor's load exceeds the best possible."""
    load_by_executor: dict[str, float] = defaultdict(float)
    for key, load in load_by_key.items():
        load_by_executor[owner_by_key[key]] += load
    best = bound_for_equal_executors(load_by_key, executor_count).max
    return max(load_by_executor.values()) / best - 1.0


def test_fewer_than_twenty_moves_in_eight_weeks_keep_a_periodic_load_near_the_optimum() -> None:
    departures = read_departures()
    executors = [f"e{number}" for number in range(10)]
    hashed_owners = hash_place(departures, executors)
    balancer = Balancer(executors, dict(hashed_owners), horizon=3 * DAY_H)
    hashed_excesses, balanced_excesses = [], []
    for hour in range(EIGHT_WEEKS_H):
        balancer.report_loads(hour, {key: by_hour[hour] for key, by_hour in departures.items()})
        if hour >= DAY_H:
            # Flights have a daily rhythm, so placements are judged by the load of the last day.
            last_day = slice(hour + 1 - DAY_H, hour + 1)
            loads = {key: sum(by_hour[last_day]) for key, by_hour in departures.items()}
            hashed_excesses.append(excess_of_hottest(loads, hashed_owners, len(executors)))
            balanced_excesses.append(
                excess_of_hottest(loads, balancer.owner_by_key, len(executors))
            )
        balancer.run_pass(hour, budget=3, measured_steps_min=DAY_H)
    assert fmean(hashed_excesses) > 0.5
    assert fmean(balanced_excesses) < 0.075
    assert balancer.move_count < 20


class SquareWave(NamedTuple):
    """A load that is high for half of each period, and low for the rest."""

    base_load: float
    amplitude: float
    period: int
    phase: int

    def load_at(self, step: int) -> float:
        is_high = (step + self.phase) % self.period < (self.period + 1) // 2
        return self.base_load * (1.0 + (self.amplitude if is_high else -self.amplitude))


@st.composite
def square_waves(draw: st.DrawFn) -> list[SquareWave]:
    """Draw waves that share their amplitude and period."""
    period = draw(st.integers(2, 12))
    wave = st.builds(
        SquareWave,
        base_load=st.floats(0.1, 10.0),
        amplitude=st.just(draw(st.sampled_from([0.2, 0.6, 1.0]))),
        period=st.just(period),
        phase=st.integers(0, period - 1),
    )
    return draw(st.lists(wave, min_size=3, max_size=24))


@settings(max_examples=12, deadline=None)
@given(waves=square_waves(), executor_count=st.integers(2, 5))
def test_oscillating_loads_cause_few_moves_and_none_in_the_second_half_of_the_run(
    waves: list[SquareWave], executor_count: int
) -> None:
    period = waves[0].period
    wave_by_key = {f"s{index}": wave for index, wave in enumerate(waves)}
    executors = [f"e{number}" for number in range(executor_count)]
    owner_by_key = {key: executors[index % executor_count] for index, key in enumerate(wave_by_key)}
    balancer = Balancer(executors, owner_by_key, horizon=4.0 * period)
    step_count = 30 * period
    for step in range(step_count):
        balancer.report_loads(step, {key: wave.load_at(step) for key, wave in wave_by_key.items()})
        if step >= 2 * period:  # like a new leader, collect loads before moving anything
            balancer.run_pass(step, budget=4)

    moves_per_shard = balancer.move_count / len(waves)
    assert moves_per_shard <= 2
    for move_steps in balancer.move_steps_by_key.values():
        # `run_pass` only marks a shard as in cooldown. It is the planner that must leave it alone.
        assert all(later - earlier >= balancer.cooldown for earlier, later in pairwise(move_steps))
        assert all(step <= step_count // 2 for step in move_steps)
