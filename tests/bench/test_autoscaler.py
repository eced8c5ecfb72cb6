"""The model of Kubernetes' autoscaler. test_autoscaling_files.py ties it to the files."""

import pytest

from bench.day.autoscaler import BY_MEAN, BY_PEAK, POLL_S, SIZE_MAX, SIZE_MIN, Autoscaler, Scrape


def size_after(scaler, seconds, needed, recent_load=0.0):
    for _ in range(seconds // POLL_S):
        scaler.poll(Scrape(needed, recent_load))
    return scaler.size


@pytest.mark.parametrize("triggers", [BY_MEAN, BY_PEAK])
def test_a_fleet_of_exactly_the_needed_size_stays(triggers):
    for size in range(SIZE_MIN, SIZE_MAX):
        assert size_after(Autoscaler(triggers, size), 2100, needed=size) == size


def test_the_peak_adds_an_executor_for_waiting_shards_at_the_next_poll():
    for size in range(SIZE_MIN, SIZE_MAX):
        scaler = Autoscaler(BY_PEAK, size)
        size_after(scaler, 1800, needed=size, recent_load=None)
        assert size_after(scaler, POLL_S, needed=size + 1, recent_load=None) > size


def test_the_mean_ignores_a_brief_rise_of_the_need_and_follows_a_lasting_one():
    scaler = Autoscaler(BY_MEAN, 10)
    size_after(scaler, 1800, needed=9)
    assert size_after(scaler, 300, needed=13) == 10
    assert size_after(scaler, 1500, needed=13) >= 13


def test_four_executors_become_ten_in_four_minutes():
    scaler = Autoscaler(BY_MEAN, 4)
    assert [size_after(scaler, 60, needed=4, recent_load=30) for _ in range(4)] == [5, 6, 8, 10]


def test_a_fleet_shrinks_after_its_window_by_one_in_two_minutes():
    scaler = Autoscaler(BY_MEAN, 9, window_s=300)
    assert [size_after(scaler, 120, needed=1) for _ in range(5)] == [9, 9, 8, 7, 6]


@pytest.mark.parametrize(
    ("needed", "recent_load", "size"),
    [(None, None, 8), (1, None, 8), (None, 1, 8), (9, None, 10), (None, 7.4, 10)],
)
def test_a_fleet_can_only_grow_while_a_metric_is_missing(needed, recent_load, size):
    assert size_after(Autoscaler(BY_MEAN, 8), 3600, needed, recent_load) == size
