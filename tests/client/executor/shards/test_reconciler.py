"""How `Reconciler`, the executor's pure state machine, starts and stops shards.

`driver.feed(events...)` returns the actions of the last event. `renewed` is a heartbeat response,
and `assigned` the complete set of assignments. `Suspended` means that renewals are late, `Lost`
that the lease ended, and `Closed` that the coordinator ended the incarnation. `CallbackEnded` ends
the shard's callback in progress. Actions run a callback, acknowledge an outcome to the coordinator,
or `Adopt` a higher epoch.

`driver_with_lease()` is at revision 1 of the cluster "c1", and `driver_running(...)` at revision 2.
`running()` maps each started shard to its epoch, and `held()` also has those that are starting.
`live_count` counts the shards that are running or in a callback.
"""

import sys
import threading

import pytest

from shard_coordinator._support.user_code.redaction import TEXT_CHARS_MAX
from shard_coordinator.executor.shards import local_shard
from shard_coordinator.executor.shards.events import (
    Adopt,
    CallbackEnded,
    Closed,
    Leaving,
    Lost,
    RestartRequested,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.shards.local_shard import START_TRIES_MAX
from tests.client.assignments import to_release, to_run
from tests.client.executor.shards.reconciler_driver import (
    Driver,
    ack_failed,
    ack_released,
    assigned,
    driver_running,
    driver_with_lease,
    renewed,
)

# Starts


def test_nothing_starts_before_the_first_acknowledged_heartbeat():
    driver = Driver()
    assert driver.feed(assigned(revision=1, a=to_run(epoch=5))) == []
    assert driver.reconciler.cursor is None  # no assignments were accepted


def test_an_assigned_shard_is_held_while_starting_and_runs_afterwards():
    driver = driver_with_lease()
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == [Start("a", epoch=5)]
    assert driver.reconciler.held() == {"a": 5}  # it may be acted on from now on
    assert driver.reconciler.running() == {}
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.held() == driver.reconciler.running() == {"a": 5}


def test_repeated_assignments_change_nothing():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == []


def test_assignments_older_than_the_granting_heartbeat_are_dropped():
    driver = Driver()
    driver.feed(renewed(revision=9))
    assert driver.feed(assigned(revision=8, a=to_run(epoch=5))) == []
    assert driver.feed(assigned(revision=9, a=to_run(epoch=5))) == [Start("a", epoch=5)]


def test_after_a_lost_lease_assignments_older_than_the_next_renewal_start_nothing():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), CallbackEnded("a"))
    assert driver.feed(renewed(revision=7)) == []
    assert driver.reconciler.cursor is None
    assert driver.feed(assigned(revision=6, a=to_run(epoch=5))) == []
    assert driver.feed(assigned(revision=7, a=to_run(epoch=5))) == [Start("a", epoch=5)]


def test_older_assignments_are_dropped():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=1)) == []
    assert driver.reconciler.held() == {"a": 5}


def test_assignments_from_another_cluster_are_dropped():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=99, cluster_id="c2")) == []
    assert driver.reconciler.held() == {"a": 5}


def test_starts_are_deferred_while_suspended_until_the_next_renewal():
    driver = driver_with_lease()
    driver.feed(Suspended())
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == []
    assert driver.feed(renewed(revision=2)) == [Start("a", epoch=5)]


def test_the_end_of_a_suspension_visits_only_the_shards_that_waited_for_it():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5), b=to_run(epoch=6)))
    driver.feed(CallbackEnded("a"), CallbackEnded("b"), Suspended())
    assert driver.feed(RestartRequested("a")) == []
    driver.reconciler.take_changes()
    assert driver.feed(renewed(revision=2)) == [Stop("a", epoch=5)]
    assert list(driver.reconciler.take_changes()) == ["a"]


def test_a_suspension_after_a_loss_does_not_prevent_the_restart():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), Suspended(), CallbackEnded("a"))
    assert driver.feed(renewed(revision=3), assigned(revision=3, a=to_run(epoch=5))) == [
        Start("a", epoch=5)
    ]


def test_a_skipped_start_is_not_a_failure():
    """A queued callback that is no longer `is_wanted` is skipped, and ends as not begun."""
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)), Suspended())
    assert not driver.reconciler.is_wanted("a")
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []
    assert driver.reconciler.live_count == 0
    assert driver.feed(renewed(revision=2)) == [Start("a", epoch=5)]


def test_a_start_is_wanted_until_the_assignments_withdraw_it():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    assert driver.reconciler.is_wanted("a")
    driver.feed(assigned(revision=3))
    assert not driver.reconciler.is_wanted("a")
    assert not driver.reconciler.is_wanted("unknown")
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []


# Stops


def test_a_release_is_acknowledged_after_the_stop():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=3, a=to_release(epoch=5))) == [Stop("a", epoch=5)]
    assert driver.reconciler.held() == {"a": 5}
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]
    assert driver.reconciler.held() == {}


def test_empty_assignments_stop_all_shards():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=3)) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]
    assert driver.reconciler.is_empty


def test_a_stop_that_raised_counts_as_ended():
    driver = driver_running("a", epoch=5)
    driver.feed(assigned(revision=3, a=to_release(epoch=5)))
    assert driver.feed(CallbackEnded("a", error="OSError: disk")) == [ack_released("a", epoch=5)]


def test_a_start_in_progress_ends_before_its_stop_begins():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    assert driver.feed(assigned(revision=3, a=to_release(epoch=5))) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]


def test_a_shard_that_comes_back_starts_after_its_stop_ended():
    driver = driver_running("a", epoch=5)
    driver.feed(assigned(revision=3, a=to_release(epoch=5)))
    assert driver.feed(assigned(revision=4, a=to_run(epoch=6))) == []
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5), Start("a", epoch=6)]


def test_an_epoch_that_was_released_is_never_started_again():
    driver = driver_running("a", epoch=5)
    driver.feed(assigned(revision=3, a=to_release(epoch=5)), CallbackEnded("a"))
    assert driver.feed(assigned(revision=4, a=to_run(epoch=5))) == []
    assert driver.feed(assigned(revision=5, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_releasing_a_shard_that_is_not_running_is_acknowledged_each_time():
    driver = driver_with_lease()
    assert driver.feed(assigned(revision=2, a=to_release(epoch=5))) == [ack_released("a", epoch=5)]
    assert driver.feed(assigned(revision=2, a=to_release(epoch=5))) == [ack_released("a", epoch=5)]
    assert driver.feed(TimePassed()) == []


def test_a_higher_epoch_is_adopted_without_stop_and_start():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=3, a=to_run(epoch=8))) == [Adopt("a", epoch=8)]
    assert driver.reconciler.held() == {"a": 8}


def test_a_higher_epoch_is_adopted_while_the_start_is_under_way():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    assert driver.feed(assigned(revision=3, a=to_run(epoch=8))) == [Adopt("a", epoch=8)]
    driver.feed(CallbackEnded("a"))
    assert driver.reconciler.held() == {"a": 8}


def test_a_release_is_acknowledged_with_its_later_epoch_after_the_stop():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=3, a=to_release(epoch=8))) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=8)]


def test_a_release_is_acknowledged_only_after_the_stop_of_a_closed_incarnation():
    driver = driver_running("a", epoch=5)
    assert driver.feed(Closed()) == [Stop("a", epoch=5)]
    # The next incarnation is asked to release the shard while that stop still runs.
    assert driver.feed(renewed(revision=4), assigned(revision=4, a=to_release(epoch=9))) == []
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=9)]


def test_a_lower_epoch_is_never_run():
    driver = driver_running("a", epoch=5)
    assert driver.feed(assigned(revision=3, a=to_run(epoch=4))) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]


# Failed starts


def test_a_failed_start_is_retried_and_reported_after_the_last_attempt():
    driver = driver_with_lease()
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == [Start("a", epoch=5)]
    for _ in range(START_TRIES_MAX - 1):
        driver.feed(CallbackEnded("a", error="boom"))
        # The retry comes at `wake_at()`, when the reconciler next needs to run, and not before.
        assert driver.feed(TimePassed()) == []
        driver.now = driver.reconciler.wake_at()
        assert driver.feed(TimePassed()) == [Start("a", epoch=5)]
    assert driver.feed(CallbackEnded("a", error="boom")) == [ack_failed("a", epoch=5, error="boom")]
    assert driver.reconciler.wake_at() is None
    assert driver.reconciler.live_count == 0


def driver_after_failed_starts():
    """A driver whose shard "a" has exhausted its start attempts under epoch 5."""
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    # Each start fails, and 10 s is longer than the delay before the next attempt.
    for _ in range(START_TRIES_MAX):
        driver.feed(CallbackEnded("a", error="boom"))
        driver.now += 10.0
        driver.feed(TimePassed())
    return driver


def test_a_start_that_failed_every_attempt_is_reported_again_while_it_stays_assigned():
    driver = driver_after_failed_starts()
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == [
        ack_failed("a", epoch=5, error="boom")
    ]


def test_an_exhausted_start_is_reported_but_not_retried_after_a_lease_loss():
    # The failure report may still arrive and cause a reassignment.
    driver = driver_after_failed_starts()
    assert driver.feed(Lost(), renewed(revision=7), TimePassed()) == []
    assert driver.feed(assigned(revision=7, a=to_run(epoch=5))) == [
        ack_failed("a", epoch=5, error="boom")
    ]
    assert driver.feed(assigned(revision=8, a=to_run(epoch=9))) == [Start("a", epoch=9)]


def test_a_new_incarnation_does_not_report_the_exhausted_start_of_the_old_one():
    driver = driver_after_failed_starts()
    driver.feed(Closed(), renewed(revision=7))
    assert driver.feed(assigned(revision=7, a=to_run(epoch=5))) == []
    assert driver.feed(assigned(revision=8, a=to_run(epoch=9))) == [Start("a", epoch=9)]


def test_an_exhausted_start_is_retried_under_a_new_epoch():
    assert driver_after_failed_starts().feed(assigned(revision=3, a=to_run(epoch=6))) == [
        Start("a", epoch=6)
    ]


def test_a_failed_start_that_is_released_is_acknowledged_as_released():
    assert driver_after_failed_starts().feed(assigned(revision=3, a=to_release(epoch=5))) == [
        ack_released("a", epoch=5)
    ]


def test_no_failed_start_is_tried_again_without_a_lease():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)), CallbackEnded("a", error="boom"), Lost())
    driver.now = 100.0  # long after the retry would have been due
    assert driver.reconciler.wake_at() is None
    assert driver.feed(TimePassed()) == []


def test_a_long_error_is_truncated():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    for _ in range(START_TRIES_MAX - 1):
        driver.feed(CallbackEnded("a", error="x" * 10_000))
        driver.now += 10.0  # past the delay before the next attempt
        driver.feed(TimePassed())
    assert driver.feed(CallbackEnded("a", error="x" * 10_000)) == [
        ack_failed("a", epoch=5, error="x" * TEXT_CHARS_MAX)
    ]


# Shutdown


def test_a_leaving_executor_starts_nothing_and_serves_until_released():
    driver = driver_running("a", epoch=5)
    assert driver.feed(Leaving()) == []
    assert driver.feed(assigned(revision=3, a=to_run(epoch=5), b=to_run(epoch=6))) == []
    assert driver.feed(assigned(revision=4, a=to_release(epoch=5))) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]


def test_leaving_with_stops_all_stops_shards_without_releasing_them():
    driver = driver_running("a", epoch=5)
    driver.feed(Leaving())
    assert driver.feed(Leaving(stops_all=True)) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.live_count == 0


# Misuse and limits


def test_an_unexpected_callback_completion_is_an_error():
    driver = driver_running("a", epoch=5)
    with pytest.raises(LookupError):
        driver.feed(CallbackEnded("a"))
    with pytest.raises(LookupError):
        driver.feed(CallbackEnded("a", was_begun=False))


def test_only_the_most_recent_released_epochs_are_remembered(monkeypatch):
    monkeypatch.setattr(local_shard, "RELEASED_MAX", 3)
    driver = driver_with_lease()
    for number in range(10):
        driver.feed(assigned(revision=2 + number, **{f"k{number}": to_release(epoch=5)}))
    assert list(driver.reconciler._released._released) == ["k7", "k8", "k9"]


def test_a_release_is_remembered_after_later_assignments_omit_the_shard():
    driver = driver_running("a", epoch=5)
    driver.feed(
        assigned(revision=3, a=to_release(epoch=5)), CallbackEnded("a"), assigned(revision=4)
    )
    assert driver.feed(assigned(revision=5, a=to_run(epoch=5))) == []
    assert driver.feed(assigned(revision=6, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_running_can_be_read_while_another_thread_starts_shards():
    driver = driver_with_lease()
    assignments = {str(key): to_run(epoch=5) for key in range(300)}

    def start_more_shards():
        for revision in range(2, 40):
            assignments[f"new-{revision}"] = to_run(epoch=revision)
            for start in driver.feed(assigned(revision, **assignments)):
                driver.feed(CallbackEnded(start.key))

    writer = threading.Thread(target=start_more_shards)
    switch_interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)  # switch threads often, so that a read meets a write
    try:
        writer.start()
        while writer.is_alive():
            assert len(driver.reconciler.running()) <= len(assignments)
    finally:
        sys.setswitchinterval(switch_interval_s)
        writer.join()
    assert driver.reconciler.running().keys() == assignments.keys()
