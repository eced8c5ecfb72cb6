"""The demo's ownership checker finds overlapping owners and wrong epochs, and nothing else.

Its input is the activities that executors record: a shard's start, stop or new epoch, or a lease
renewal, each with the end of the lease (`until`). From them it derives *tenures*: one executor
running one shard. A tenure is valid until its stop or the end of its lease.
"""

from coordinator.demo.ownership import (
    Activity,
    by_key,
    epoch_faults,
    moves,
    orphaned_s,
    overlaps,
    tenures_of,
)


def activity(kind, at, executor, key="", epoch=0, *, until=None, incarnation="1"):
    """An activity at time `at`. By default, the lease ends 3 s later."""
    lease_until = at + 3.0 if until is None else until
    return Activity(kind, at, executor, incarnation, key, epoch, lease_until)


def handoff_tenures(stopped_at=10.0, started_at=10.1, epochs=(1, 2)):
    """The tenures of shard "k", which "a" stops and "b" starts."""
    return tenures_of(
        [
            activity("start", 0.0, "a", key="k", epoch=epochs[0]),
            activity("stop", stopped_at, "a", key="k", epoch=epochs[0]),
            activity("start", started_at, "b", key="k", epoch=epochs[1]),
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
    assert len(epoch_faults(handoff_tenures(epochs=(2, 2)))) == 1
    assert len(epoch_faults(handoff_tenures(epochs=(2, 1)))) == 1


def test_only_an_executor_that_regains_its_lease_may_reuse_an_epoch():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=5),
        activity("stop", 1.0, "a", key="k", epoch=5),
    ]
    assert (
        epoch_faults(tenures_of([*activities, activity("start", 1.3, "a", key="k", epoch=5)])) == []
    )
    assert (
        len(epoch_faults(tenures_of([*activities, activity("start", 1.3, "a", key="k", epoch=4)])))
        == 1
    )
    assert (
        len(epoch_faults(tenures_of([*activities, activity("start", 1.3, "b", key="k", epoch=5)])))
        == 1
    )


def test_the_next_owner_must_exceed_an_epoch_that_was_raised_during_a_tenure():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1),
        activity("epoch", 5.0, "a", key="k", epoch=7),
        activity("stop", 10.0, "a", key="k", epoch=7),
        activity("start", 10.1, "b", key="k", epoch=6),
    ]
    tenures = tenures_of(activities)
    assert (tenures[0].epoch_first, tenures[0].epoch_last) == (1, 7)
    assert len(epoch_faults(tenures)) == 1


def test_a_crashed_executor_stays_valid_until_the_end_of_its_last_noted_lease():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1, until=3.0),
        activity("lease", 2.0, "a", until=4.5),
        activity("start", 4.4, "b", key="k", epoch=2),
    ]
    (overlap,) = overlaps(tenures_of(activities))
    assert round(overlap.seconds, 6) == 0.1
    assert (
        overlaps(tenures_of([*activities[:2], activity("start", 4.5, "b", key="k", epoch=2)])) == []
    )


def test_a_stop_after_the_lease_is_valid_only_as_long_as_the_lease():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1, until=3.0),
        activity("stop", 9.0, "a", key="k", epoch=1, until=3.0),
        activity("start", 5.0, "b", key="k", epoch=2),
    ]
    assert overlaps(tenures_of(activities)) == []


def test_a_paused_executor_is_valid_until_its_last_known_lease_end():
    tenures = tenures_of(
        [
            activity("start", 0.0, "a", key="k", epoch=1, until=3.0),
            activity("lease", 1.0, "a", until=4.0),
            activity("lease", 16.0, "a", until=16.0),
            activity("stop", 16.1, "a", key="k", epoch=1, until=16.1),
            activity("start", 5.0, "b", key="k", epoch=2),
        ]
    )
    # The lease of "a" ran out at 4, during its pause. "b" has the default lease: 5 + 3.
    assert [tenure.valid_until for tenure in tenures] == [4.0, 8.0]
    assert overlaps(tenures) == []


def test_an_overlap_with_an_earlier_but_not_the_last_tenure_is_found():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1),
        activity("start", 1.0, "b", key="k", epoch=2, until=1.5),
        activity("stop", 1.5, "b", key="k", epoch=2, until=1.5),
        activity("start", 2.0, "c", key="k", epoch=3),
        activity("stop", 20.0, "a", key="k", epoch=1),
    ]
    pairs = [
        (overlap.earlier.executor, overlap.later.executor)
        for overlap in overlaps(tenures_of(activities))
    ]
    assert pairs == [("a", "b"), ("a", "c")]


def test_two_processes_under_one_name_overlap_like_any_others():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1, incarnation="1"),
        activity("start", 1.0, "a", key="k", epoch=2, incarnation="2"),
    ]
    tenures = tenures_of(activities)
    assert len(overlaps(tenures)) == 1
    assert moves(tenures, since=0.0, until=100.0) == 0


def test_a_restart_of_a_shard_by_its_own_executor_is_no_overlap():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1),
        activity("stop", 1.0, "a", key="k", epoch=1, until=4.0),
        activity("start", 1.5, "a", key="k", epoch=2),
    ]
    assert overlaps(tenures_of(activities)) == []


def test_shards_are_checked_independently():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=5),
        activity("start", 1.0, "b", key="l", epoch=4),
    ]
    tenures = tenures_of(activities)
    assert overlaps(tenures) == []
    assert epoch_faults(tenures) == []
    assert sorted(by_key(tenures)) == ["k", "l"]


def test_the_time_without_an_owner_counts_from_the_crash_and_is_infinite_without_a_successor():
    activities = [
        activity("start", 0.0, "a", key="k", epoch=1),
        activity("start", 0.0, "a", key="l", epoch=2),
        activity("start", 0.0, "a", key="m", epoch=3),
        activity("stop", 1.0, "a", key="m", epoch=3),
        activity("start", 8.0, "b", key="k", epoch=4),
    ]
    # "k" restarts 3 s after the crash, "l" never does, and "m" had stopped before it.
    assert orphaned_s(tenures_of(activities), "a", crashed_at=5.0) == {"k": 3.0, "l": float("inf")}
