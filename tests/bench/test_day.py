"""A day of real load passes through the whole controller, with its triggers and holds.

A shard is one carrier's route from New York, and its load is its departures in each hour. Every
full hour thus shifts the load at once, and the nights are idle.
"""

from collections import Counter
from typing import NamedTuple

import pytest

from bench.day.recording import HOUR_S
from coordinator.demo.workload import read_series
from tests.core.controller_world import TICK_S, World

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EXECUTORS, SHARDS = 5, 100
PEAK_UTILISATION = 0.9
FIRST_HOUR = 7
"""The morning peak then comes last, after the night."""


class Day(NamedTuple):
    moves_by_hour: list[int]
    overloaded_s: float
    """For how long any executor had more load than capacity."""
    static_overloaded_s: float
    """The same, had no shard moved."""


def read_day():
    """For each hour, the loads of the busiest routes, by shard key."""
    series = read_series()
    hours = [
        {route: float(departures.get(hour, 0)) for route, departures in series.items()}
        for hour in range(FIRST_HOUR, FIRST_HOUR + 24)
    ]
    routes = sorted(hours[0], key=lambda route: -sum(hour[route] for hour in hours))[:SHARDS]
    return [{str(key): hour[route] for key, route in enumerate(routes)} for hour in hours]


def hottest_load(owners, loads):
    totals = Counter()
    for key, load in loads.items():
        totals[owners[key]] += load
    return max(totals.values())


def replay(hours):
    capacity = max(sum(loads.values()) for loads in hours) / EXECUTORS / PEAK_UTILISATION
    world = World(executors=EXECUTORS, shards=SHARDS, load_of=hours[0].get)
    for executor in world.executors.values():
        executor.capacity = capacity
    first_owners = world.run_until_settled().owners
    moves_by_hour, overloaded_s = [], 0.0
    for loads in hours:
        world.load_of, began_at = loads.get, world.now
        while (sampled_at := world.now) < began_at + HOUR_S:
            for _ in range(5):
                if not world.namespace.in_flight:  # skip to the next round of heartbeats
                    due_at = max(one.next_heartbeat_at for one in world.executors.values())
                    world.now = max(world.now, due_at - TICK_S / 2)
                world.tick()
            if hottest_load(world.owners, loads) > capacity:
                overloaded_s += world.now - sampled_at
        moves_by_hour.append(len(world.shards_moved_since(began_at)))
    static_hours = sum(hottest_load(first_owners, loads) > capacity for loads in hours)
    return Day(moves_by_hour, overloaded_s, static_hours * HOUR_S)


def test_a_day_has_little_overload_few_moves_and_a_still_night():
    hours = read_day()
    day = replay(hours)
    assert day.overloaded_s < day.static_overloaded_s / 10
    assert sum(day.moves_by_hour) <= 1.5 * SHARDS
    idle_hours = [hour for hour, loads in enumerate(hours) if not any(loads.values())]
    assert {day.moves_by_hour[hour] for hour in idle_hours} == {0}
