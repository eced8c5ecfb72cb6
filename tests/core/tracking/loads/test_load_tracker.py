"""`LoadTracker`: the smoothing of reported shard loads.

A smoothed load is an exponentially weighted mean whose time constant is the *horizon*. Reports that
cover t seconds (`measured_s`, the observed time) have the weight 1 - exp(-t / horizon). A report
covers the time since the executor's previous one, and the first covers one heartbeat interval.

`record_loads` takes an executor ("a" or "b") and its reported loads by shard key. With `entries`
and `restore`, a leader saves its loads for the next one.
"""

from math import exp, inf, nan
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.tracking.loads.tracker import LOAD_MAX, LoadTracker


class SavedLoad(NamedTuple):
    key: str
    mean: float
    weight: float


def new_tracker() -> LoadTracker:
    return LoadTracker(horizon_s=60.0, interval_s=2.0)


def tracker_after_reports(
    *reports: float | None, horizon_s: float = 60.0, interval_s: float = 2.0
) -> LoadTracker:
    """A tracker to which executor "a" reported these loads of shard "s", one per interval."""
    tracker = LoadTracker(horizon_s, interval_s)
    for turn, load in enumerate(reports):
        tracker.record_loads("a", {"s": load}, owned={"s"}, now=turn * interval_s)
    return tracker


def test_the_first_report_is_used_unsmoothed() -> None:
    assert tracker_after_reports(5.0).smoothed("s") == pytest.approx(5.0)


def test_a_shard_never_measured_has_no_load() -> None:
    tracker = new_tracker()
    assert tracker.smoothed("s") is None
    assert tracker.measured_s("s") == 0.0
    assert not tracker.is_settled("s", after_s=0.0)
    assert len(tracker) == 0


def test_a_constant_load_is_its_own_mean() -> None:
    assert tracker_after_reports(*[3.0] * 50).smoothed("s") == pytest.approx(3.0)


def test_the_mean_covers_63_percent_of_a_jump_in_load_after_one_horizon() -> None:
    # After a long time at load 0, 30 reports of load 1 cover one horizon of 60 s.
    tracker = tracker_after_reports(*[0.0] * 2000, *[1.0] * 30)
    assert tracker.smoothed("s") == pytest.approx(1 - exp(-1), rel=1e-6)


def test_a_report_is_weighted_by_the_time_it_covers() -> None:
    frequent = new_tracker()
    infrequent = new_tracker()
    for tracker, gap_s in ((frequent, 1.0), (infrequent, 10.0)):
        tracker.record_loads("a", {"s": 1.0}, owned=["s"], now=0.0)
        for turn in range(1, round(100 / gap_s) + 1):
            tracker.record_loads("a", {"s": 4.0}, owned=["s"], now=turn * gap_s)
    assert frequent.smoothed("s") == pytest.approx(infrequent.smoothed("s"))
    assert frequent.measured_s("s") == pytest.approx(infrequent.measured_s("s"))


def test_the_next_report_covers_a_missing_one() -> None:
    steady = new_tracker()
    with_gaps = new_tracker()
    for tracker, times in ((steady, (0, 2, 4, 6, 8)), (with_gaps, (0, 2, 6, 8))):
        for at in times:
            tracker.record_loads("a", {"s": 2.0 if at else 1.0}, owned=["s"], now=float(at))
    assert with_gaps.smoothed("s") == pytest.approx(steady.smoothed("s"))


def test_a_listed_shard_without_a_load_is_ignored() -> None:
    assert tracker_after_reports(5.0, None, None).smoothed("s") == pytest.approx(5.0)
    assert tracker_after_reports(None).smoothed("s") is None


def test_an_owned_shard_missing_from_the_report_counts_as_zero() -> None:
    tracker = tracker_after_reports(6.0, horizon_s=2.0)
    tracker.record_loads("a", {}, owned={"s"}, now=2.0)
    # The weights of the two reports. Each covers one horizon, and the first has decayed by one.
    first, second = (1 - exp(-1)) * exp(-1), 1 - exp(-1)
    assert tracker.smoothed("s") == pytest.approx(6.0 * first / (first + second))


def test_a_reported_shard_that_is_not_owned_is_ignored() -> None:
    tracker = tracker_after_reports(5.0)
    tracker.record_loads("b", {"s": 900.0, "foreign": 1.0}, owned=[], now=1.0)
    assert tracker.smoothed("s") == pytest.approx(5.0)
    assert len(tracker) == 1


@pytest.mark.parametrize("load", [nan, inf, -inf, -0.001])
def test_an_invalid_load_is_ignored(load: float) -> None:
    assert tracker_after_reports(5.0, load).smoothed("s") == pytest.approx(5.0)
    assert tracker_after_reports(load).smoothed("s") is None


def test_a_huge_load_is_capped_so_sums_stay_finite() -> None:
    assert tracker_after_reports(1e300).smoothed("s") == pytest.approx(LOAD_MAX)
    assert tracker_after_reports(LOAD_MAX).smoothed("s") == pytest.approx(LOAD_MAX)


@pytest.mark.parametrize("now", [10.0, 10.0000001, 9.0, -1e9])
def test_a_stopped_or_backward_clock_records_nothing(now: float) -> None:
    tracker = new_tracker()
    tracker.record_loads("a", {"s": 5.0}, owned=["s"], now=10.0)
    tracker.record_loads("a", {"s": 50.0}, owned=["s"], now=now)
    assert tracker.smoothed("s") == pytest.approx(5.0)
    assert tracker.measured_s("s") == pytest.approx(2.0)


def test_a_first_report_counts_for_one_interval() -> None:
    assert tracker_after_reports(5.0, interval_s=7.0).measured_s("s") == pytest.approx(7.0)


def test_a_new_incarnation_starts_with_a_first_report_again() -> None:
    tracker = tracker_after_reports(5.0)
    tracker.restart("a")
    # This report counts for one interval of 2 s, like the first, and not for the 1,000 s gap.
    tracker.record_loads("a", {"s": 5.0}, owned={"s"}, now=1000.0)
    assert tracker.measured_s("s") == pytest.approx(4.0)
    tracker.restart("never seen")  # must not raise


def test_a_new_interval_applies_to_later_first_reports() -> None:
    tracker = new_tracker()
    tracker.set_interval(5.0)
    tracker.record_loads("a", {"s": 1.0}, owned=["s"], now=0.0)
    assert tracker.measured_s("s") == pytest.approx(5.0)


def test_a_moved_shard_keeps_its_history() -> None:
    tracker = tracker_after_reports(*[8.0] * 30)
    tracker.record_loads("b", {}, owned=[], now=58.0)  # so that its next report covers 2 s
    tracker.record_loads("b", {"s": 2.0}, owned={"s"}, now=60.0)
    # The 60 s at load 8 on "a" decay for 2 s, and 2 s at load 2 on "b" are added.
    decay = exp(-2 / 60)
    weight = 1 - exp(-60 / 60)
    expected = (8.0 * weight * decay + 2.0 * (1 - decay)) / (weight * decay + 1 - decay)
    assert tracker.smoothed("s") == pytest.approx(expected)


def test_a_shard_is_settled_once_it_was_observed_for_long_enough() -> None:
    tracker = tracker_after_reports(*[1.0] * 5)  # five reports of 2 s each
    assert tracker.measured_s("s") == pytest.approx(10.0)
    assert tracker.is_settled("s", after_s=9.99)
    assert not tracker.is_settled("s", after_s=10.01)


def test_observed_time_is_infinite_after_many_horizons() -> None:
    tracker = tracker_after_reports(*[1.0] * 3, horizon_s=0.01)
    assert tracker.measured_s("s") == inf
    assert tracker.is_settled("s", after_s=1e12)


def test_changing_the_horizon_keeps_means_and_observed_time() -> None:
    tracker = tracker_after_reports(1.0, 2.0, 3.0)
    mean = tracker.smoothed("s")
    tracker.set_horizon(600.0)
    assert tracker.horizon_s == 600.0
    assert tracker.smoothed("s") == pytest.approx(mean)
    assert tracker.measured_s("s") == pytest.approx(6.0)
    # With the longer horizon, a new report moves the mean less.
    tracker.record_loads("a", {"s": 100.0}, owned={"s"}, now=6.0)
    long_horizon_mean = tracker.smoothed("s")
    short_horizon = tracker_after_reports(1.0, 2.0, 3.0)
    short_horizon.set_horizon(60.0)  # the same as before
    short_horizon.record_loads("a", {"s": 100.0}, owned={"s"}, now=6.0)
    assert long_horizon_mean is not None
    assert long_horizon_mean < (short_horizon.smoothed("s") or 0.0)


def test_a_retired_shard_is_forgotten() -> None:
    tracker = tracker_after_reports(1.0)
    tracker.forget("s")
    tracker.forget("s")  # must not raise
    assert tracker.smoothed("s") is None
    assert tracker.means() == {}


@pytest.mark.parametrize(
    ("loads", "mean"), [([], 0.0), ([4.0], 4.0), ([1.0, 9.0], 5.0), ([9.0, 1.0, 2.0], 4.0)]
)
def test_mean_averages_the_loads_of_all_measured_shards(loads: list[float], mean: float) -> None:
    tracker = new_tracker()
    loads_by_key = {f"s{at}": load for at, load in enumerate(loads)}
    tracker.record_loads("a", loads_by_key, owned=loads_by_key.keys(), now=0.0)
    assert tracker.mean() == pytest.approx(mean)
    assert tracker.means() == pytest.approx(loads_by_key)


def test_count_fresh_counts_only_shards_reported_since_the_given_time() -> None:
    tracker = new_tracker()
    tracker.record_loads("a", {"old": 1.0}, owned=["old"], now=0.0)
    tracker.record_loads("b", {"new": 1.0}, owned=["new"], now=8.0)
    keys = ["old", "new", "never", "neither"]
    assert tracker.count_fresh(keys, oldest=0.0) == 2
    assert tracker.count_fresh(keys, oldest=0.001) == 1
    assert tracker.count_fresh([], oldest=9.0) == 0


def test_a_missing_load_does_not_refresh_a_shard() -> None:
    tracker = tracker_after_reports(5.0, None)
    assert tracker.count_fresh(["s"], oldest=1.0) == 0


def test_entries_restore_means_and_observed_times() -> None:
    tracker = tracker_after_reports(1.0, 7.0)
    tracker.record_loads("b", {"t": 3.0}, owned=["t"], now=1.0)
    entries = tracker.entries(["t", "unheard", "s"])
    assert [key for key, _, _ in entries] == ["t", "s"]
    restored = new_tracker()
    restored.restore(entries, now=500.0)
    assert restored.means() == pytest.approx(tracker.means())
    assert restored.measured_s("s") == pytest.approx(4.0)
    # Restored shards count as reported at the time of the restore.
    assert restored.count_fresh(["s", "t"], oldest=496.0) == 2
    assert restored.count_fresh(["s", "t"], oldest=501.0) == 0


def test_restoring_after_new_reports_equals_receiving_all_reports_in_order() -> None:
    loads = [3.0, 8.0, 1.0, 4.0, 4.0, 9.0]
    old_leader, uninterrupted = tracker_after_reports(*loads[:3]), tracker_after_reports(*loads)
    new_leader = new_tracker()
    for turn, load in enumerate(loads[3:]):
        new_leader.record_loads("a", {"s": load}, owned={"s"}, now=6.0 + turn * 2.0)
    new_leader.restore(old_leader.entries(["s"]), now=10.0)
    assert new_leader.means() == pytest.approx(uninterrupted.means())
    assert new_leader.measured_s("s") == pytest.approx(uninterrupted.measured_s("s"))


def test_restored_loads_lose_weight_with_age() -> None:
    tracker = new_tracker()
    tracker.restore([SavedLoad("s", mean=8.0, weight=1.0)], now=0.0, age_s=60.0)
    assert tracker.smoothed("s") == pytest.approx(8.0)
    ((_, _, weight),) = tracker.entries(["s"])
    assert weight == pytest.approx(exp(-1))  # one horizon old


def test_invalid_entries_are_not_restored() -> None:
    tracker = tracker_after_reports(9.0)
    invalid = [
        SavedLoad("no weight", mean=1.0, weight=0.0),
        SavedLoad("weight above 1", mean=1.0, weight=1.5),
        SavedLoad("not a number", mean=nan, weight=0.5),
    ]
    tracker.restore(invalid, now=10.0)
    tracker.restore([SavedLoad("decayed to no weight", mean=1.0, weight=1.0)], now=10.0, age_s=1e9)
    assert tracker.means() == pytest.approx({"s": 9.0})


# A shard is listed without a load, listed with one, or absent from the list, which counts as 0.
REPORTS = st.one_of(st.none(), st.floats(0.0, 1e9), st.just("absent"))


@given(st.lists(st.tuples(st.floats(0.001, 1e6), REPORTS), min_size=1, max_size=40))
def test_means_stay_within_reported_loads_and_weights_within_one(
    heartbeats: list[tuple[float, float | str | None]],
) -> None:
    tracker = LoadTracker(horizon_s=3600.0, interval_s=2.0)
    now, seen = 0.0, []
    for gap_s, report in heartbeats:
        now += gap_s
        listed = {} if report == "absent" else {"s": report}
        tracker.record_loads("a", listed, owned=("s",), now=now)
        if report is not None:
            seen.append(0.0 if report == "absent" else report)
    mean = tracker.smoothed("s")
    if mean is None:
        assert seen == []
    else:
        # A weight times a subnormal load rounds to zero: 1e-300 of any unit is nothing.
        assert min(seen) * (1 - 1e-9) - 1e-300 <= mean <= max(seen) * (1 + 1e-9)
        ((_, _, weight),) = tracker.entries(tracker.known())
        assert 0.0 < weight <= 1.0


def test_the_means_of_shards_that_are_busy_in_turn_add_up_to_their_executors_load() -> None:
    """Each of the eight shards peaks at 1, but the executor never carries more than 1."""
    keys = [f"s{number}" for number in range(8)]
    tracker = LoadTracker(horizon_s=600.0, interval_s=2.0)
    for turn in range(1200):
        loads = dict.fromkeys(keys, 0.0) | {keys[turn % len(keys)]: 1.0}
        tracker.record_loads("a", loads, owned=keys, now=turn * 2.0)
    assert sum(tracker.means().values()) == pytest.approx(1.0, rel=0.01)
