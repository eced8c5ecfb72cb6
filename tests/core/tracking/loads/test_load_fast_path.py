"""`LoadTracker.record_same_shards` records a report that lists the same shards as the last one.

It updates the executor's whole block of loads at once. It returns False if the report needs the
general path, `record_loads`. `take_changed` returns the executors whose means may have changed
since its last call. Executors are named "e" and "f", and shards "a" to "c".

A *report* is the loads in one heartbeat. The tracker keeps a smoothed mean of each shard's load
over `horizon_s`, and stores one executor's means together in a *block*. *Fast path* here means this
shortcut, and is unrelated to HTTP. `gained` names shards that were added since the last report.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.tracking.loads.tracker import LoadTracker

# Each report is the loads of three shards and the seconds since the previous report.
reports = st.lists(
    st.tuples(
        st.lists(st.one_of(st.none(), st.floats(0.0, 10.0)), min_size=3, max_size=3),
        st.floats(0.5, 5.0),
    ),
    min_size=1,
    max_size=12,
)


@given(reports)
def test_the_fast_path_matches_the_general_path(reported) -> None:
    keys = ("a", "b", "c")
    general = LoadTracker(horizon_s=60.0, interval_s=2.0)
    fast = LoadTracker(horizon_s=60.0, interval_s=2.0)
    now = 0.0
    for loads, gap_s in reported:
        now += gap_s
        listed = dict(zip(keys, loads, strict=True))
        general.record_loads("e", listed, keys, now)
        if not fast.record_same_shards("e", keys, loads, now):
            fast.record_loads("e", listed, keys, now)
        assert fast.entries(keys) == general.entries(keys)
        # Both paths also report the same executors as having changed means.
        assert fast.take_changed() == general.take_changed()


def tracker_after_one_report() -> LoadTracker:
    """Executor "e" has reported a load of 1 for "a" and 2 for "b", at time 2."""
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)
    tracker.record_loads("e", {"a": 1.0, "b": 2.0}, owned=["a", "b"], now=2.0)
    return tracker


def test_the_fast_path_rejects_a_first_report() -> None:
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)

    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=0.0)


@pytest.mark.parametrize(
    ("keys", "loads"),
    [
        pytest.param(("a", "b"), [9.0, None], id="missing load"),
        pytest.param(("a", "b"), [9.0, -1.0], id="negative load"),
        pytest.param(("a", "b"), [9.0, float("inf")], id="infinite load"),
        pytest.param(("a", "b"), [9.0, float("nan")], id="not a number"),
        pytest.param(("b", "a"), [9.0, 9.0], id="another order"),
        pytest.param(("a",), [9.0], id="fewer shards"),
    ],
)
def test_the_fast_path_rejects_an_irregular_report_and_records_nothing(keys, loads) -> None:
    tracker = tracker_after_one_report()

    assert not tracker.record_same_shards("e", keys, loads, now=4.0)
    assert tracker.smoothed("a") == 1.0


def test_the_fast_path_rejects_a_report_after_one_of_its_shards_was_forgotten() -> None:
    tracker = tracker_after_one_report()
    tracker.forget("b")

    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=6.0)


def test_a_report_at_the_time_of_the_previous_one_changes_nothing_and_cannot_add_a_shard() -> None:
    tracker = tracker_after_one_report()
    tracker.take_changed()  # clears the record of changes

    assert tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=2.0)
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0, 3.0], now=2.0, gained=["c"])
    assert tracker.take_changed() == set()


def test_a_moved_shard_joins_the_block_of_its_new_owner() -> None:
    tracker = tracker_after_one_report()
    tracker.record_loads("f", {"b": 4.0, "c": 3.0}, owned=["b", "c"], now=3.0)
    # "b" has left the block of "e", so only "f" can use the fast path.
    assert not tracker.record_same_shards("e", ("a", "b"), [9.0, 9.0], now=4.0)
    assert tracker.record_same_shards("f", ("b", "c"), [4.0, 3.0], now=5.0)
    assert tracker.smoothed("a") == 1.0
    assert tracker.smoothed("c") == pytest.approx(3.0)
    # The mean of "b" combines the reports of both owners, 2 and 4.
    assert 2.0 < (tracker.smoothed("b") or 0.0) < 4.0
