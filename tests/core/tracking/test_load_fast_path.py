"""`LoadTracker.record_same_shards` records a report that lists the same shards as the last one.

It updates the executor's whole block of loads at once. It returns False if the report needs the
general path, `record_loads`. `take_changed` returns the executors whose means may have changed
since its last call. Executors are named "e" and "f", and shards "a" to "c".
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


def test_the_fast_path_rejects_irregular_reports() -> None:
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)
    # Nothing was reported before.
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=0.0)
    tracker.record_loads("e", {"a": 1.0, "b": 2.0}, owned=["a", "b"], now=2.0)
    # A load is missing or invalid.
    for loads in ([1.0, None], [1.0, -1.0], [1.0, float("inf")], [1.0, float("nan")]):
        assert not tracker.record_same_shards("e", ("a", "b"), loads, now=4.0)
    # The keys differ from the last report in order or number.
    assert not tracker.record_same_shards("e", ("b", "a"), [1.0, 2.0], now=4.0)
    assert not tracker.record_same_shards("e", ("a",), [1.0], now=4.0)
    assert tracker.smoothed("a") == 1.0
    tracker.take_changed()  # clears the record of changes
    # A report at the time of the previous one is accepted and changes nothing, but it cannot add
    # a shard ("c").
    assert tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=2.0)
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0, 3.0], now=2.0, gained=["c"])
    assert tracker.take_changed() == set()
    # A shard of the block was forgotten.
    tracker.forget("b")
    assert not tracker.record_same_shards("e", ("a", "b"), [1.0, 2.0], now=6.0)


def test_a_moved_shard_joins_the_block_of_its_new_owner() -> None:
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)
    tracker.record_loads("e", {"a": 1.0, "b": 2.0}, owned=["a", "b"], now=2.0)
    tracker.record_loads("f", {"b": 4.0, "c": 3.0}, owned=["b", "c"], now=3.0)
    # "b" has left the block of "e", so only "f" can use the fast path.
    assert not tracker.record_same_shards("e", ("a", "b"), [9.0, 9.0], now=4.0)
    assert tracker.record_same_shards("f", ("b", "c"), [4.0, 3.0], now=5.0)
    assert tracker.smoothed("a") == 1.0
    assert tracker.smoothed("c") == pytest.approx(3.0)
    # The mean of "b" combines the reports of both owners, 2 and 4.
    assert 2.0 < (tracker.smoothed("b") or 0.0) < 4.0
