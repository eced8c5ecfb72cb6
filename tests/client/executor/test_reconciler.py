"""`Reconciler` is the executor's pure state machine: it turns events into actions on shards.

Events are assignments, the end of a callback, and changes of the lease: `Renewed`, `Suspended`
(renewals are late), `Lost`, and `Closed` (the coordinator ended the incarnation). `Renewed` may
name *overdue* shards, whose release is so late that the lease no longer covers them. Actions run a
callback, acknowledge an outcome to the coordinator, `Adopt` a higher epoch, or `Revoke` the
permission to act from a shard that is still starting.

`running()` has the shards whose start has ended, and `held()` also those that are starting.
`last_held()` has the shards that were stopped or revoked because the lease was lost.

`assigned(2, a=(5, "run"))` is the whole set of assignments at revision 2: run shard "a" under epoch
5. `Start("a", 5)` and the other actions also take a key and an epoch. `CallbackEnded("a")` ends the
callback that is in progress for "a"; a second argument is its error. `feed` returns only the
actions of its last event. `running_driver()` already runs "a" under epoch 5.

A shard's desired state is "run", "release" (stop it and acknowledge) or "prepare" (warm it up for a
handoff); an entry with "run" is a *grant*. `Renewed(cursor(3))` is a heartbeat response at revision
3. `TimePassed` lets the reconciler act on `driver.now`, and `wake_at()` is when it next needs that.
`Leaving` begins the executor's exit. `live_count` counts the shards that are prepared, running or
in a callback. `reconciler.cursor` is None until assignments are accepted under the current lease.
"""

import sys
import threading
from typing import Any

import pytest

from shard_coordinator.executor import local_shard
from shard_coordinator.executor.events import (
    Acknowledge,
    Adopt,
    AssignmentSet,
    CallbackEnded,
    Closed,
    Leaving,
    Lost,
    Outcome,
    Prepare,
    Renewed,
    Revoke,
    SetArrived,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.local_shard import (
    ERROR_TEXT_MAX,
    HUNG_STOP,
    PREPARED_LINGER_S,
    START_TRIES_MAX,
)
from shard_coordinator.executor.reconciler import Reconciler
from shard_coordinator.protocol import Cursor

CLUSTER = "c1"


def cursor(revision, cluster=CLUSTER):
    return Cursor(cluster, revision)


def assigned(revision, cluster=CLUSTER, **entries):
    """The event for a complete set of assignments, each given as key=(epoch, desired state)."""
    return SetArrived(AssignmentSet(cursor(revision, cluster), entries))


def ack_released(key, epoch):
    return Acknowledge(Outcome.RELEASED, key, epoch)


def ack_prepared(key, epoch):
    return Acknowledge(Outcome.PREPARED, key, epoch)


def ack_failed(key, epoch, error):
    return Acknowledge(Outcome.FAILED, key, epoch, error)


class Driver:
    """Drives a reconciler: feeds it events at the time `now`, which the test sets."""

    def __init__(self, *, has_prepare=False):
        self.reconciler = Reconciler(has_prepare=has_prepare)
        self.now = 0.0

    def feed(self, *events: Any):
        """Apply the events and return the actions of the last one."""
        actions = []
        for event in events:
            actions = self.reconciler.step(event, self.now)
        return actions


def connected_driver(**options):
    """A driver with a lease, granted at revision 1, and no shards."""
    driver = Driver(**options)
    driver.feed(Renewed(cursor(1)))
    return driver


def running_driver(key="a", epoch=5, **options):
    """A driver that has started one shard, assigned at revision 2."""
    driver = connected_driver(**options)
    driver.feed(assigned(2, **{key: (epoch, "run")}), CallbackEnded(key))
    assert driver.reconciler.held() == {key: epoch}
    return driver


# Starts


def test_nothing_starts_before_the_first_acknowledged_heartbeat():
    driver = Driver()
    assert driver.feed(assigned(1, a=(5, "run"))) == []
    assert driver.reconciler.cursor is None


def test_an_assigned_shard_is_held_while_starting_and_runs_afterwards():
    driver = connected_driver()
    assert driver.feed(assigned(2, a=(5, "run"))) == [Start("a", 5)]
    assert driver.reconciler.held() == {"a": 5}  # it may be acted on from now on
    assert driver.reconciler.running() == {}
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.held() == driver.reconciler.running() == {"a": 5}


def test_repeated_assignments_change_nothing():
    driver = running_driver()
    assert driver.feed(assigned(2, a=(5, "run"))) == []


def test_assignments_older_than_the_granting_heartbeat_are_dropped():
    driver = Driver()
    driver.feed(Renewed(cursor(9)))
    assert driver.feed(assigned(8, a=(5, "run"))) == []
    assert driver.feed(assigned(9, a=(5, "run"))) == [Start("a", 5)]


def test_older_assignments_are_dropped():
    driver = running_driver()
    assert driver.feed(assigned(1)) == []
    assert driver.reconciler.held() == {"a": 5}


def test_assignments_from_another_cluster_are_dropped():
    driver = running_driver()
    assert driver.feed(assigned(99, "c2")) == []
    assert driver.reconciler.held() == {"a": 5}


def test_starts_are_deferred_while_suspended_until_the_next_renewal():
    driver = connected_driver()
    driver.feed(Suspended())
    assert driver.feed(assigned(2, a=(5, "run"))) == []
    assert driver.feed(Renewed(cursor(2))) == [Start("a", 5)]


def test_a_suspension_after_a_loss_does_not_prevent_the_restart():
    driver = running_driver()
    driver.feed(Lost(), Suspended(), CallbackEnded("a"))
    assert driver.feed(Renewed(cursor(3)), assigned(3, a=(5, "run"))) == [Start("a", 5)]


def test_a_skipped_start_is_not_a_failure():
    """A queued callback that is no longer `is_wanted` is skipped, and ends as not begun."""
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")), Suspended())
    assert not driver.reconciler.is_wanted("a")
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []
    assert driver.reconciler.live_count == 0
    assert driver.feed(Renewed(cursor(2))) == [Start("a", 5)]


def test_a_start_is_wanted_until_the_assignments_withdraw_it():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    assert driver.reconciler.is_wanted("a")
    driver.feed(assigned(3))
    assert not driver.reconciler.is_wanted("a")
    assert not driver.reconciler.is_wanted("unknown")
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []


# Stops


def test_a_release_is_acknowledged_after_the_stop():
    driver = running_driver()
    assert driver.feed(assigned(3, a=(5, "release"))) == [Stop("a", 5)]
    assert driver.reconciler.held() == {"a": 5}
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]
    assert driver.reconciler.held() == {}


def test_empty_assignments_stop_all_shards():
    driver = running_driver()
    assert driver.feed(assigned(3)) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]
    assert driver.reconciler.is_empty


def test_a_stop_that_raised_counts_as_ended():
    driver = running_driver()
    driver.feed(assigned(3, a=(5, "release")))
    assert driver.feed(CallbackEnded("a", "OSError: disk")) == [ack_released("a", 5)]


def test_a_start_in_progress_ends_before_its_stop_begins():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    assert driver.feed(assigned(3, a=(5, "release"))) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]


def test_a_shard_that_comes_back_starts_after_its_stop_ended():
    driver = running_driver()
    driver.feed(assigned(3, a=(5, "release")))
    assert driver.feed(assigned(4, a=(6, "run"))) == []
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5), Start("a", 6)]


def test_an_epoch_that_was_released_is_never_started_again():
    driver = running_driver()
    driver.feed(assigned(3, a=(5, "release")), CallbackEnded("a"))
    assert driver.feed(assigned(4, a=(5, "run"))) == []
    assert driver.feed(assigned(5, a=(6, "run"))) == [Start("a", 6)]


def test_releasing_a_shard_that_is_not_running_is_acknowledged_each_time():
    driver = connected_driver()
    assert driver.feed(assigned(2, a=(5, "release"))) == [ack_released("a", 5)]
    assert driver.feed(assigned(2, a=(5, "release"))) == [ack_released("a", 5)]
    assert driver.feed(TimePassed()) == []


def test_a_higher_epoch_is_adopted_without_stop_and_start():
    driver = running_driver()
    assert driver.feed(assigned(3, a=(8, "run"))) == [Adopt("a", 8)]
    assert driver.reconciler.held() == {"a": 8}


def test_a_higher_epoch_is_adopted_while_the_start_is_under_way():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    assert driver.feed(assigned(3, a=(8, "run"))) == [Adopt("a", 8)]
    driver.feed(CallbackEnded("a"))
    assert driver.reconciler.held() == {"a": 8}


def test_a_release_is_acknowledged_with_its_later_epoch_after_the_stop():
    driver = running_driver()
    assert driver.feed(assigned(3, a=(8, "release"))) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 8)]


def test_a_release_is_acknowledged_only_after_the_stop_of_a_closed_incarnation():
    driver = running_driver()
    driver.feed(Closed(), Renewed(cursor(4)), assigned(4, a=(9, "release")))
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 9)]


def test_a_lower_epoch_is_never_run():
    driver = running_driver()
    assert driver.feed(assigned(3, a=(4, "run"))) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]


def test_an_overdue_shard_stops_even_if_still_assigned():
    driver = running_driver()
    assert driver.feed(Renewed(cursor(3), overdue=frozenset({"a"}))) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]
    assert driver.feed(Renewed(cursor(4))) == []
    assert driver.feed(assigned(4, a=(6, "run"))) == [Start("a", 6)]


def test_an_overdue_shard_is_not_started_by_older_assignments():
    driver = connected_driver()
    driver.feed(Renewed(cursor(3), overdue=frozenset({"a"})))
    assert driver.feed(assigned(2, a=(5, "run"))) == []
    assert driver.feed(Renewed(cursor(4))) == []
    assert driver.feed(assigned(3, a=(6, "run"))) == [Start("a", 6)]


def test_a_formerly_overdue_shard_is_not_restarted_by_old_assignments():
    # The stop hung until the shard was reassigned, and no poll has shown that yet.
    driver = running_driver()
    driver.feed(Renewed(cursor(3), overdue=frozenset({"a"})), Renewed(cursor(9)))
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]
    assert driver.feed(assigned(2, a=(5, "run")), Renewed(cursor(10))) == []
    assert driver.reconciler.live_count == 0


def test_a_start_under_way_loses_its_permission_when_its_release_is_overdue():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")), assigned(3, a=(5, "release")))
    assert driver.feed(Renewed(cursor(4), overdue=frozenset({"a"}))) == [Revoke("a", 5)]
    assert driver.feed(Renewed(cursor(5), overdue=frozenset({"a"}))) == []
    assert driver.reconciler.held() == {}
    # The shard is no longer overdue because it has another owner. It must stay revoked.
    assert driver.feed(Renewed(cursor(6))) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]


def test_an_overdue_notice_that_is_older_than_the_grant_is_ignored():
    driver = running_driver()
    driver.feed(assigned(9, a=(8, "run")))
    # Of the keys called overdue at revision 8, "a" was granted again at revision 9.
    assert driver.reconciler.withheld(cursor(8), ["a", "b"]) == ["b"]
    assert driver.feed(Renewed(cursor(8), overdue=frozenset({"a"}))) == []
    assert driver.feed(Renewed(cursor(9), overdue=frozenset({"a"}))) == [Stop("a", 8)]


def test_a_late_renewal_stops_overdue_shards_and_starts_none():
    driver = running_driver()
    driver.feed(Suspended())
    # `is_late`: the response took so long that the lease is still suspended.
    assert driver.feed(Renewed(cursor(3), overdue=frozenset({"a"}), is_late=True)) == [Stop("a", 5)]
    assert driver.feed(assigned(4, a=(6, "run"), b=(7, "run"))) == []
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]
    assert driver.feed(Renewed(cursor(4))) == [Start("a", 6), Start("b", 7)]


# Leases


def test_a_lost_lease_stops_everything_and_releases_nothing():
    driver = running_driver()
    assert driver.feed(Lost()) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == []


def test_after_a_lost_lease_only_assignments_newer_than_the_renewal_start_shards():
    driver = running_driver()
    driver.feed(Lost(), CallbackEnded("a"))
    assert driver.feed(Renewed(cursor(7))) == []
    assert driver.reconciler.cursor is None
    assert driver.feed(assigned(6, a=(5, "run"))) == []
    assert driver.feed(assigned(7, a=(5, "run"))) == [Start("a", 5)]


def test_assignments_that_arrive_without_a_lease_are_dropped():
    driver = running_driver()
    driver.feed(Lost(), CallbackEnded("a"))
    assert driver.feed(assigned(9, a=(5, "run"))) == []


def test_a_lease_regained_during_a_stop_restarts_the_shard_afterwards():
    driver = running_driver()
    driver.feed(Lost(), Renewed(cursor(3)), assigned(3, a=(5, "run")))
    assert driver.feed(CallbackEnded("a")) == [Start("a", 5)]


def test_a_shard_stopped_by_lease_loss_is_released_on_request():
    driver = running_driver()
    driver.feed(Lost(), CallbackEnded("a"), Renewed(cursor(3)))
    assert driver.feed(assigned(3, a=(5, "release"))) == [ack_released("a", 5)]


def test_a_start_in_progress_never_regains_permission_after_a_lease_loss():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    assert driver.feed(Lost()) == [Revoke("a", 5)]
    # The shard may have had another owner in between.
    assert driver.feed(Renewed(cursor(7))) == []
    assert driver.reconciler.held() == {}
    assert driver.feed(assigned(7, a=(9, "run"))) == []
    assert not driver.reconciler.is_wanted("a")  # in case its callback is still queued
    assert driver.feed(CallbackEnded("a")) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a"))[-1] == Start("a", 9)
    driver.feed(CallbackEnded("a"))
    assert driver.reconciler.running() == {"a": 9}


def test_a_start_that_failed_after_a_lease_loss_is_retried_with_permission():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")), Lost(), Renewed(cursor(7)), assigned(7, a=(5, "run")))
    driver.feed(CallbackEnded("a", "boom"))
    driver.now += 60.0
    assert driver.feed(TimePassed()) == [Start("a", 5)]
    assert driver.reconciler.held() == {"a": 5}


def test_a_prepared_shard_whose_queued_start_was_skipped_after_a_loss_starts_again():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"), assigned(3, a=(6, "run")))
    driver.feed(Lost(), Renewed(cursor(4)))
    driver.feed(assigned(4, a=(6, "run")))
    assert driver.feed(CallbackEnded("a", was_begun=False)) == [Start("a", 6)]
    assert driver.reconciler.held() == {"a": 6}


def test_last_held_is_kept_until_assignments_arrive():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run"), b=(6, "run"), c=(7, "run")))
    driver.feed(CallbackEnded("a"), CallbackEnded("b"))
    assert driver.reconciler.last_held() == {}
    driver.feed(Lost())
    # Stopping shards are still held. The unfinished start was revoked.
    assert driver.reconciler.held() == {"a": 5, "b": 6}
    assert driver.reconciler.last_held() == {"c": 7}
    driver.feed(CallbackEnded("a"), CallbackEnded("b"))
    assert driver.reconciler.last_held() == {"a": 5, "b": 6, "c": 7}
    # A new cluster c2 renews the lease. Assignments from the old cluster c1 do not count.
    driver.feed(Lost(), Renewed(cursor(1, "c2")), assigned(9, a=(5, "run")))
    assert driver.reconciler.last_held() == {"a": 5, "b": 6, "c": 7}
    # Those from c2 do.
    driver.feed(assigned(1, "c2", a=(40, "run")))
    assert driver.reconciler.last_held() == {}


def test_last_held_survives_a_new_incarnation():
    driver = running_driver()
    driver.feed(Closed(), CallbackEnded("a"))
    assert driver.reconciler.last_held() == {"a": 5}


def test_released_shards_are_not_in_last_held():
    driver = running_driver()
    driver.feed(assigned(3, a=(5, "release")), CallbackEnded("a"), Lost())
    assert driver.reconciler.last_held() == {}


def test_a_closed_incarnation_stops_and_forgets_all_shards():
    driver = running_driver()
    assert driver.feed(Closed()) == [Stop("a", 5)]
    assert driver.reconciler.held() == {}
    driver.feed(Renewed(cursor(4)), assigned(4, a=(9, "run")))
    assert driver.feed(CallbackEnded("a")) == [Start("a", 9)]


def test_a_start_of_a_closed_incarnation_is_stopped_before_the_next_start():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")), Closed(), Renewed(cursor(4)))
    assert driver.feed(assigned(4, a=(9, "run"))) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [Start("a", 9)]


def test_a_new_cluster_changes_nothing_until_its_assignments_arrive():
    driver = running_driver()
    assert driver.feed(Renewed(cursor(1, "c2"))) == []
    assert driver.reconciler.held() == {"a": 5}
    assert driver.feed(assigned(2, "c1", a=(5, "release"))) == []
    assert driver.feed(assigned(1, "c2", a=(40, "run"))) == [Adopt("a", 40)]


# Failed starts


def test_a_failed_start_is_retried_and_reported_after_the_last_attempt():
    driver = connected_driver()
    actions = driver.feed(assigned(2, a=(5, "run")))
    tries = 0
    # Fail each start. The retry comes at `wake_at()`, and not before.
    while actions == [Start("a", 5)]:
        tries += 1
        actions = driver.feed(CallbackEnded("a", "boom"))
        if driver.reconciler.wake_at() is not None:
            assert driver.feed(TimePassed()) == []
            driver.now = driver.reconciler.wake_at()
            actions = driver.feed(TimePassed())
    assert tries == START_TRIES_MAX
    assert actions == [ack_failed("a", 5, "boom")]
    assert driver.reconciler.wake_at() is None
    assert driver.reconciler.live_count == 0


def exhausted_driver():
    """A driver whose shard "a" has failed every start attempt."""
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    # Each start fails, and 10 s is longer than the delay before the next attempt.
    for _ in range(START_TRIES_MAX):
        driver.feed(CallbackEnded("a", "boom"))
        driver.now += 10.0
        driver.feed(TimePassed())
    return driver


def test_a_start_that_failed_every_attempt_is_reported_again_while_it_stays_assigned():
    driver = exhausted_driver()
    assert driver.feed(assigned(2, a=(5, "run"))) == [ack_failed("a", 5, "boom")]


def test_an_exhausted_start_is_reported_but_not_retried_after_a_lease_loss():
    # The failure report may still arrive and cause a reassignment.
    driver = exhausted_driver()
    assert driver.feed(Lost(), Renewed(cursor(7)), TimePassed()) == []
    assert driver.feed(assigned(7, a=(5, "run"))) == [ack_failed("a", 5, "boom")]
    assert driver.feed(assigned(8, a=(9, "run"))) == [Start("a", 9)]


def test_an_exhausted_start_is_forgotten_with_its_incarnation():
    driver = exhausted_driver()
    assert driver.feed(Closed(), Renewed(cursor(7)), assigned(7, a=(9, "run"))) == [Start("a", 9)]


def test_an_exhausted_start_is_retried_under_a_new_epoch():
    assert exhausted_driver().feed(assigned(3, a=(6, "run"))) == [Start("a", 6)]


def test_a_failed_start_that_is_released_is_acknowledged_as_released():
    assert exhausted_driver().feed(assigned(3, a=(5, "release"))) == [ack_released("a", 5)]


def test_no_failed_start_is_tried_again_without_a_lease():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")), CallbackEnded("a", "boom"), Lost())
    driver.now = 100.0
    assert driver.reconciler.wake_at() is None
    assert driver.feed(TimePassed()) == []


def test_a_long_error_is_truncated():
    driver = connected_driver()
    driver.feed(assigned(2, a=(5, "run")))
    for _ in range(START_TRIES_MAX - 1):
        driver.feed(CallbackEnded("a", "x" * 10_000))
        driver.now += 10.0
        driver.feed(TimePassed())
    assert driver.feed(CallbackEnded("a", "x" * 10_000)) == [
        ack_failed("a", 5, "x" * ERROR_TEXT_MAX)
    ]


# Prepare: the target of a handoff warms a shard up before its owner releases it


def test_without_a_prepare_callback_a_shard_counts_as_prepared():
    driver = connected_driver()
    assert driver.feed(assigned(2, a=(5, "prepare"))) == [ack_prepared("a", 5)]


def test_a_prepared_shard_is_acknowledged_and_starts_warm():
    driver = connected_driver(has_prepare=True)
    assert driver.feed(assigned(2, a=(5, "prepare"))) == [Prepare("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_prepared("a", 5)]
    assert driver.reconciler.held() == {}
    assert driver.feed(assigned(3, a=(6, "run"))) == [Start("a", 6)]


def test_a_grant_that_comes_while_preparing_starts_after_it():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")))
    assert driver.feed(assigned(3, a=(6, "run"))) == []
    assert driver.feed(CallbackEnded("a")) == [Start("a", 6)]


def test_a_prepared_shard_stays_warm_while_its_owner_releases_it():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"))
    assert driver.feed(assigned(3)) == []
    # A prepared shard that is no longer assigned is kept for `PREPARED_LINGER_S`.
    driver.now = PREPARED_LINGER_S - 0.1
    assert driver.feed(TimePassed(), assigned(4, a=(6, "run"))) == [Start("a", 6)]


def test_a_prepared_shard_that_goes_elsewhere_is_stopped_but_not_released():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"), assigned(3))
    driver.now = driver.reconciler.wake_at()
    assert driver.now == PREPARED_LINGER_S
    assert driver.feed(TimePassed()) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.is_empty


def test_a_prepared_shard_stays_warm_for_the_next_handoff():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"))
    assert driver.feed(TimePassed()) == []
    # The handoff may have been aborted and started again between two polls.
    assert driver.feed(assigned(2, a=(5, "prepare"))) == [ack_prepared("a", 5)]
    assert driver.feed(assigned(3, a=(7, "prepare"))) == [ack_prepared("a", 7)]


def test_a_prepared_shard_waits_for_its_lease_before_it_starts():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"), Suspended())
    assert driver.feed(assigned(3, a=(6, "run"))) == []
    assert driver.feed(Renewed(cursor(3))) == [Start("a", 6)]


def test_a_prepared_shard_whose_queued_start_was_skipped_stays_prepared():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"), assigned(3, a=(6, "run")))
    driver.feed(Suspended())
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []
    assert driver.feed(Lost()) == [Stop("a", 6)]  # it still has something to clean up


def test_a_failed_prepare_is_reported_and_does_not_hinder_the_start():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")))
    assert driver.feed(CallbackEnded("a", "boom")) == [ack_failed("a", 5, "boom")]
    assert driver.feed(assigned(3, a=(6, "run"))) == [Start("a", 6)]


def test_a_prepare_that_ends_after_its_lease_was_lost_is_stopped():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), Lost())
    assert driver.feed(CallbackEnded("a")) == [Stop("a", 5)]


# Shutdown


def test_a_leaving_executor_starts_nothing_and_serves_until_released():
    driver = running_driver()
    assert driver.feed(Leaving()) == []
    assert driver.feed(assigned(3, a=(5, "run"), b=(6, "run"))) == []
    assert driver.feed(assigned(4, a=(5, "release"))) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", 5)]


def test_leaving_with_stops_all_stops_shards_without_releasing_them():
    driver = running_driver()
    driver.feed(Leaving())
    assert driver.feed(Leaving(stops_all=True)) == [Stop("a", 5)]
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.live_count == 0


def test_a_leaving_executor_drops_its_prepared_shards():
    driver = connected_driver(has_prepare=True)
    driver.feed(assigned(2, a=(5, "prepare")), CallbackEnded("a"))
    assert driver.feed(Leaving()) == [Stop("a", 5)]


# Misuse and limits


def test_an_unexpected_callback_completion_is_an_error():
    driver = running_driver()
    with pytest.raises(LookupError):
        driver.feed(CallbackEnded("a"))
    with pytest.raises(LookupError):
        driver.feed(CallbackEnded("a", was_begun=False))


@pytest.mark.parametrize("text", ["", "c1", ":7", "c1:", "c1:x", "c1:-1", "c1:²", "c1:" + "9" * 21])
def test_invalid_cursors_are_rejected(text):
    with pytest.raises(ValueError, match="not a cursor"):
        Cursor.parse(text)


def test_a_cursor_round_trips_through_text():
    assert Cursor.parse("a:b:17") == Cursor("a:b", 17)
    assert str(Cursor("a:b", 17)) == "a:b:17"


def test_only_the_most_recent_released_epochs_are_remembered(monkeypatch):
    monkeypatch.setattr(local_shard, "RELEASED_MAX", 3)
    driver = connected_driver()
    for number in range(10):
        driver.feed(assigned(2 + number, **{f"k{number}": (5, "release")}))
    assert list(driver.reconciler._released._released) == ["k7", "k8", "k9"]


def test_a_release_is_remembered_after_later_assignments_omit_the_shard():
    driver = running_driver()
    driver.feed(assigned(3, a=(5, "release")), CallbackEnded("a"), assigned(4))
    assert driver.feed(assigned(5, a=(5, "run"))) == []
    assert driver.feed(assigned(6, a=(6, "run"))) == [Start("a", 6)]


def test_running_is_thread_safe():
    reconciler = Reconciler(has_prepare=False)
    reconciler.step(Renewed(cursor(1)), 0.0)
    entries = {str(key): (5, "run") for key in range(300)}
    is_over = threading.Event()

    def apply_assignments():
        for revision in range(2, 40):
            entries[f"new-{revision}"] = (revision, "run")
            for action in reconciler.step(assigned(revision, **entries), 0.0):
                reconciler.step(CallbackEnded(action.key), 0.0)
        is_over.set()

    writer = threading.Thread(target=apply_assignments)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        writer.start()
        while not is_over.is_set():
            assert len(reconciler.running()) <= 400  # above all 338 keys; the call must not raise
    finally:
        sys.setswitchinterval(before)
        writer.join()


@pytest.mark.parametrize("is_closed", [False, True], ids=["overdue release", "closed incarnation"])
def test_an_assignment_blocked_by_a_hung_stop_fails(is_closed):
    driver = running_driver(key="a", epoch=5)
    # The stop begins because the incarnation was closed, or for a release that is then overdue.
    if is_closed:
        driver.feed(Closed(), Renewed(cursor(3), ttl_s=10.0))
    else:
        driver.feed(
            assigned(2, a=(5, "release")), Renewed(cursor(3), overdue=frozenset({"a"}), ttl_s=10.0)
        )
    # The shard is assigned again, but cannot start while its stop runs.
    assert driver.feed(assigned(4, a=(9, "run"))) == []
    assert driver.reconciler.wake_at() == 10.0  # a stop counts as hung after one lease
    driver.now = 10.0
    assert driver.feed(TimePassed()) == [ack_failed("a", 9, HUNG_STOP)]
    assert driver.reconciler.wake_at() is None
    assert driver.feed(assigned(5, a=(9, "run"))) == []
    # When the stop returns, the failed epoch does not start but the next one does.
    driver.feed(CallbackEnded("a"))
    assert driver.feed(assigned(6, a=(9, "run"))) == []
    assert driver.feed(assigned(7, a=(11, "run"))) == [Start("a", 11)]


@pytest.mark.parametrize("epoch", [5, 9], ids=["same epoch", "higher epoch"])
def test_an_assignment_fails_if_the_stop_from_a_lost_lease_hangs_for_another_lease(
    epoch,
):
    driver = running_driver(key="a", epoch=5)
    assert driver.feed(Lost()) == [Stop("a", 5)]
    driver.feed(Renewed(cursor(3), ttl_s=10.0))
    assert driver.feed(assigned(4, a=(epoch, "run"))) == []
    driver.now = 9.0
    assert driver.feed(TimePassed()) == []  # a stop that is only slow is waited for
    driver.now = 10.0
    assert driver.feed(TimePassed()) == [ack_failed("a", epoch, HUNG_STOP)]
    assert driver.feed(assigned(5, a=(epoch, "run"))) == []
    driver.feed(CallbackEnded("a"))
    # The stop has returned. The failed epoch does not start, but the next one does.
    assert driver.feed(assigned(6, a=(epoch, "run"))) == []
    assert driver.feed(assigned(7, a=(11, "run"))) == [Start("a", 11)]


def test_a_stop_that_ends_soon_after_the_lease_is_regained_allows_the_same_epoch():
    driver = running_driver(key="a", epoch=5)
    driver.feed(Lost(), Renewed(cursor(3), ttl_s=10.0), assigned(4, a=(5, "run")))
    driver.now = 9.0
    assert driver.feed(CallbackEnded("a")) == [Start("a", 5)]


def test_a_stop_under_a_valid_lease_is_always_awaited():
    driver = running_driver(key="a", epoch=5)
    driver.feed(assigned(2, a=(5, "release")), assigned(3, a=(9, "run")))
    driver.now = 1000.0
    assert driver.reconciler.wake_at() is None
    assert driver.feed(TimePassed()) == []
