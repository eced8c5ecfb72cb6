"""The demo's load: a replay of hourly flight departures from New York.

Each carrier and destination is a shard, whose load is its departures in the hour. Only the 15 hours
from 06:00 to 20:59 of each day are replayed, one per `hour_s` seconds. `hour_at` maps a time to an
hour counted from midnight of the first day.
"""

from coordinator.demo.workload import DAYS, Workload, read_series

REPLAYED_HOURS_PER_DAY = 15


def test_the_series_has_a_shard_per_carrier_and_destination_and_every_departure():
    series = read_series()
    # The totals of the bundled data file.
    assert len(series) == 243
    assert sum(sum(departures.values()) for departures in series.values()) == 51_870


def test_hours_of_the_day_follow_each_other_and_nights_are_left_out():
    workload = Workload({}, began_at=100.0, hour_s=1.0)
    hours = [workload.hour_at(100.5 + elapsed_s) for elapsed_s in range(31)]
    assert hours[:15] == list(range(6, 21))
    assert hours[15:30] == list(range(24 + 6, 24 + 21))
    assert hours[30] == 48 + 6


def test_the_replay_wraps_after_the_last_day_and_clamps_before_the_first():
    workload = Workload({}, began_at=0.0, hour_s=1.0)
    assert workload.hour_at(DAYS * REPLAYED_HOURS_PER_DAY + 0.5) == 6
    assert workload.hour_at(-5.0) == 6


def test_every_replayed_hour_has_at_least_15_departures():
    workload = Workload(read_series(), began_at=0.0, hour_s=1.0)
    hourly_totals = [
        sum(workload.load(key, workload.hour_at(elapsed_s + 0.5)) for key in workload.keys)
        for elapsed_s in range(DAYS * REPLAYED_HOURS_PER_DAY)
    ]
    assert min(hourly_totals) >= 15
