"""The demo's ownership checker finds overlapping owners and wrong epochs, and nothing else.

Its input is the activities that executors record: a shard's start, stop or new epoch, or a lease
renewal, each with the end of the lease (by default 3 s later). From them it derives *tenures*: one
executor running one shard. A tenure is valid until its stop or the end of its lease.
"""

import pytest

from coordinator.demo.ownership import (
    by_key,
    epoch_faults,
    moves,
    orphaned_s,
    overlaps,
    tenures_of,
)
from tests.demo.activities import activity


def handoff_tenures(stopped_at=10.0, started_at=10.1, epoch_of_a=1, epoch_of_b=2):
    """The tenures of shard "k", which "a" stops and "b" starts."""
    return tenures_of(
        [
            activity("start", "a", at=0.0, key="k", epoch=epoch_of_a),
            activity("stop", "a", at=stopped_at, key="k", epoch=epoch_of_a),
            activity("start", "b", at=started_at, key="k", epoch=epoch_of_b),
        ]
    )


def test_an_orderly_handoff_is_one_move_without_overlap():
    tenures = handoff_tenures()
    assert overlaps(tenures) == []
    assert epoch_faults(tenures) == []
    assert moves(tenures, since=0.0, until=100.0) == 1
    assert moves(tenures, since=10.2, until=100.0) == 0  # this period begins after the move


def test_a_start_before_the_stop_is_an_overlap_of_that_length():
    (overlap,) = overlaps(handoff_tenures(stopped_at=10.0, started_at=9.5))
    assert (overlap.earlier.executor, overlap.later.executor) == ("a", "b")
    assert overlap.seconds == 0.5


def test_repeated_or_decreasing_epochs_are_faults():
    assert len(epoch_faults(handoff_tenures(epoch_of_a=2, epoch_of_b=2))) == 1
    assert len(epoch_faults(handoff_tenures(epoch_of_a=2, epoch_of_b=1))) == 1


@pytest.mark.parametrize(
    ("executor", "epoch", "fault_count"), [("a", 5, 0), ("a", 4, 1), ("b", 5, 1)]
)
def test_only_the_same_executor_may_start_a_shard_again_under_its_last_epoch(
    executor, epoch, fault_count
):
    """That happens when its lease lapses, but is renewed before the shard is reassigned."""
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=5),
        activity("stop", "a", at=1.0, key="k", epoch=5),
        activity("start", executor, at=1.3, key="k", epoch=epoch),
    ]
    assert len(epoch_faults(tenures_of(activities))) == fault_count


def test_the_next_owner_must_exceed_an_epoch_that_was_raised_during_a_tenure():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1),
        activity("epoch", "a", at=5.0, key="k", epoch=7),
        activity("stop", "a", at=10.0, key="k", epoch=7),
        activity("start", "b", at=10.1, key="k", epoch=6),
    ]
    tenures = tenures_of(activities)
    assert (tenures[0].epoch_first, tenures[0].epoch_last) == (1, 7)
    assert len(epoch_faults(tenures)) == 1


def test_a_crashed_executor_stays_valid_until_the_end_of_its_last_noted_lease():
    crashed = [
        activity("start", "a", at=0.0, key="k", epoch=1, lease_until=3.0),
        activity("lease", "a", at=2.0, lease_until=4.5),
    ]
    too_early = activity("start", "b", at=4.4, key="k", epoch=2)
    (overlap,) = overlaps(tenures_of([*crashed, too_early]))
    assert overlap.seconds == pytest.approx(0.1)
    in_time = activity("start", "b", at=4.5, key="k", epoch=2)
    assert overlaps(tenures_of([*crashed, in_time])) == []


def test_a_stop_after_the_lease_is_valid_only_as_long_as_the_lease():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1, lease_until=3.0),
        activity("stop", "a", at=9.0, key="k", epoch=1, lease_until=3.0),
        activity("start", "b", at=5.0, key="k", epoch=2),
    ]
    assert overlaps(tenures_of(activities)) == []


def test_a_paused_executor_is_valid_until_its_last_known_lease_end():
    tenures = tenures_of(
        [
            activity("start", "a", at=0.0, key="k", epoch=1, lease_until=3.0),
            activity("lease", "a", at=1.0, lease_until=4.0),
            # After the pause, a record whose lease ends at its own time means that it has expired.
            activity("lease", "a", at=16.0, lease_until=16.0),
            activity("stop", "a", at=16.1, key="k", epoch=1, lease_until=16.1),
            activity("start", "b", at=5.0, key="k", epoch=2),
        ]
    )
    # The lease of "a" ran out at 4, during its pause. "b" has the default lease: 5 + 3.
    assert [tenure.valid_until for tenure in tenures] == [4.0, 8.0]
    assert overlaps(tenures) == []


def test_an_overlap_with_an_earlier_but_not_the_last_tenure_is_found():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1),
        # "a" runs the shard throughout, so it overlaps "c" although "b" came between them.
        activity("start", "b", at=1.0, key="k", epoch=2, lease_until=1.5),
        activity("stop", "b", at=1.5, key="k", epoch=2, lease_until=1.5),
        activity("start", "c", at=2.0, key="k", epoch=3),
        activity("stop", "a", at=20.0, key="k", epoch=1),
    ]
    pairs = [
        (overlap.earlier.executor, overlap.later.executor)
        for overlap in overlaps(tenures_of(activities))
    ]
    assert pairs == [("a", "b"), ("a", "c")]


def test_two_processes_under_one_name_overlap_like_any_others():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1, incarnation="1"),
        activity("start", "a", at=1.0, key="k", epoch=2, incarnation="2"),
    ]
    tenures = tenures_of(activities)
    assert len(overlaps(tenures)) == 1
    assert moves(tenures, since=0.0, until=100.0) == 0


def test_a_restart_of_a_shard_by_its_own_executor_is_no_overlap():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1),
        activity("stop", "a", at=1.0, key="k", epoch=1, lease_until=4.0),
        activity("start", "a", at=1.5, key="k", epoch=2),
    ]
    assert overlaps(tenures_of(activities)) == []


def test_shards_are_checked_independently():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=5),
        activity("start", "b", at=1.0, key="l", epoch=4),
    ]
    tenures = tenures_of(activities)
    assert overlaps(tenures) == []
    assert epoch_faults(tenures) == []
    assert sorted(by_key(tenures)) == ["k", "l"]


def test_the_time_without_an_owner_counts_from_the_crash_and_is_infinite_without_a_successor():
    activities = [
        activity("start", "a", at=0.0, key="k", epoch=1),
        activity("start", "a", at=0.0, key="l", epoch=2),
        activity("start", "a", at=0.0, key="m", epoch=3),
        activity("stop", "a", at=1.0, key="m", epoch=3),
        activity("start", "b", at=8.0, key="k", epoch=4),
    ]
    # "k" restarts 3 s after the crash, "l" never does, and "m" had stopped before it.
    assert orphaned_s(tenures_of(activities), "a", crashed_at=5.0) == {"k": 3.0, "l": float("inf")}
