"""How `Reconciler`, the executor's pure state machine, reacts when a lease stops covering a shard.

`driver.feed(events...)` returns the actions of the last event. `renewed` is a heartbeat response,
and `assigned` the complete set of assignments. `Suspended` means that renewals are late, `Lost`
that the lease ended, and `Closed` that the coordinator ended the incarnation. `CallbackEnded` ends
the shard's callback in progress. A renewal excludes *overdue* shards, whose release is too late.
The action `Revoke` takes the permission to act from a shard that is still starting.

`driver_with_lease()` is at revision 1 of the cluster "c1", and `driver_running(...)` at revision 2.
`held()` maps each starting or started shard to its epoch. `last_held()` has those that were stopped
or revoked because the lease was lost, which the executor reports in case the cluster lost its
state.
"""

import pytest

from shard_coordinator.executor.shards.events import (
    Adopt,
    CallbackEnded,
    Closed,
    Lost,
    Revoke,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.shards.local_shard import HUNG_STOP
from shard_coordinator.wire.protocol import Cursor
from tests.client.assignments import to_prepare, to_release, to_run
from tests.client.executor.shards.reconciler_driver import (
    ack_failed,
    ack_released,
    assigned,
    driver_running,
    driver_with_lease,
    renewed,
)


def test_a_lost_lease_stops_everything_and_releases_nothing():
    driver = driver_running("a", epoch=5)
    assert driver.feed(Lost()) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == []


def test_assignments_that_arrive_without_a_lease_are_dropped():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), CallbackEnded("a"))
    assert driver.feed(assigned(revision=9, a=to_run(epoch=5))) == []


def test_a_lease_regained_during_a_stop_restarts_the_shard_afterwards():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), renewed(revision=3), assigned(revision=3, a=to_run(epoch=5)))
    assert driver.feed(CallbackEnded("a")) == [Start("a", epoch=5)]


def test_a_shard_stopped_by_lease_loss_is_released_on_request():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), CallbackEnded("a"), renewed(revision=3))
    assert driver.feed(assigned(revision=3, a=to_release(epoch=5))) == [ack_released("a", epoch=5)]


def test_a_start_in_progress_never_regains_permission_after_a_lease_loss():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)))
    assert driver.feed(Lost()) == [Revoke("a", epoch=5)]
    # The shard may have had another owner in between.
    assert driver.feed(renewed(revision=7)) == []
    assert driver.reconciler.held() == {}
    assert driver.feed(assigned(revision=7, a=to_run(epoch=9))) == []
    assert not driver.reconciler.is_wanted("a")  # in case its callback is still queued
    # The old start ends and is stopped. Only then does the new epoch start.
    assert driver.feed(CallbackEnded("a")) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5), Start("a", epoch=9)]
    driver.feed(CallbackEnded("a"))
    assert driver.reconciler.running() == {"a": 9}


def test_a_start_that_failed_after_a_lease_loss_is_retried_with_permission():
    driver = driver_with_lease()
    driver.feed(
        assigned(revision=2, a=to_run(epoch=5)),
        Lost(),
        renewed(revision=7),
        assigned(revision=7, a=to_run(epoch=5)),
    )
    driver.feed(CallbackEnded("a", error="boom"))
    driver.now += 60.0  # past the delay before a retry
    assert driver.feed(TimePassed()) == [Start("a", epoch=5)]
    assert driver.reconciler.held() == {"a": 5}


def test_a_prepared_shard_whose_queued_start_was_skipped_after_a_loss_starts_again():
    """A handoff's target *prepares* a shard, that is, warms it up, before it may start it."""
    driver = driver_with_lease(has_prepare=True)
    driver.feed(
        assigned(revision=2, a=to_prepare(epoch=5)),
        CallbackEnded("a"),
        assigned(revision=3, a=to_run(epoch=6)),
    )
    driver.feed(Lost(), renewed(revision=4))
    driver.feed(assigned(revision=4, a=to_run(epoch=6)))
    # The first start was still queued at the loss, so its callback never ran.
    assert driver.feed(CallbackEnded("a", was_begun=False)) == [Start("a", epoch=6)]
    assert driver.reconciler.held() == {"a": 6}


def test_last_held_is_kept_until_assignments_arrive():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5), b=to_run(epoch=6), c=to_run(epoch=7)))
    driver.feed(CallbackEnded("a"), CallbackEnded("b"))
    assert driver.reconciler.last_held() == {}
    driver.feed(Lost())
    # Stopping shards are still held. The unfinished start was revoked.
    assert driver.reconciler.held() == {"a": 5, "b": 6}
    assert driver.reconciler.last_held() == {"c": 7}
    driver.feed(CallbackEnded("a"), CallbackEnded("b"))
    assert driver.reconciler.last_held() == {"a": 5, "b": 6, "c": 7}
    # A repeated loss does not clear the list. Neither does a renewal by a new cluster c2, nor do
    # assignments from the old cluster c1.
    driver.feed(Lost(), renewed(revision=1, cluster_id="c2"))
    driver.feed(assigned(revision=9, cluster_id="c1", a=to_run(epoch=5)))
    assert driver.reconciler.last_held() == {"a": 5, "b": 6, "c": 7}
    # Assignments from c2 clear it.
    driver.feed(assigned(revision=1, cluster_id="c2", a=to_run(epoch=40)))
    assert driver.reconciler.last_held() == {}


def test_last_held_survives_a_new_incarnation():
    driver = driver_running("a", epoch=5)
    driver.feed(Closed(), CallbackEnded("a"))
    assert driver.reconciler.last_held() == {"a": 5}


def test_released_shards_are_not_in_last_held():
    driver = driver_running("a", epoch=5)
    driver.feed(assigned(revision=3, a=to_release(epoch=5)), CallbackEnded("a"), Lost())
    assert driver.reconciler.last_held() == {}


def test_a_closed_incarnation_stops_and_forgets_all_shards():
    driver = driver_running("a", epoch=5)
    assert driver.feed(Closed()) == [Stop("a", epoch=5)]
    assert driver.reconciler.held() == {}
    driver.feed(renewed(revision=4), assigned(revision=4, a=to_run(epoch=9)))
    assert driver.feed(CallbackEnded("a")) == [Start("a", epoch=9)]


def test_a_start_of_a_closed_incarnation_is_stopped_before_the_next_start():
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, a=to_run(epoch=5)), Closed(), renewed(revision=4))
    assert driver.feed(assigned(revision=4, a=to_run(epoch=9))) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [Start("a", epoch=9)]


def test_a_new_cluster_changes_nothing_until_its_assignments_arrive():
    driver = driver_running("a", epoch=5)
    assert driver.feed(renewed(revision=1, cluster_id="c2")) == []
    assert driver.reconciler.held() == {"a": 5}
    assert driver.feed(assigned(revision=2, cluster_id="c1", a=to_release(epoch=5))) == []
    # `Adopt` raises the epoch of the running shard without restarting it.
    assert driver.feed(assigned(revision=1, cluster_id="c2", a=to_run(epoch=40))) == [
        Adopt("a", epoch=40)
    ]


# Overdue releases


def test_an_overdue_shard_stops_even_if_still_assigned():
    driver = driver_running("a", epoch=5)
    assert driver.feed(renewed(revision=3, overdue={"a"})) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]
    assert driver.feed(renewed(revision=4)) == []
    assert driver.feed(assigned(revision=4, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_an_overdue_shard_is_not_started_by_older_assignments():
    driver = driver_with_lease()
    driver.feed(renewed(revision=3, overdue={"a"}))
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5))) == []
    assert driver.feed(renewed(revision=4)) == []
    # The assignments need only be as new as the last renewal that listed the shard as overdue.
    assert driver.feed(assigned(revision=3, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_a_formerly_overdue_shard_is_not_restarted_by_old_assignments():
    # The stop hung until the shard was reassigned, and no poll has shown that yet.
    driver = driver_running("a", epoch=5)
    driver.feed(renewed(revision=3, overdue={"a"}), renewed(revision=9))
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]
    assert driver.feed(assigned(revision=2, a=to_run(epoch=5)), renewed(revision=10)) == []
    assert driver.reconciler.live_count == 0  # no shard is running or in a callback


def test_a_start_under_way_loses_its_permission_when_its_release_is_overdue():
    driver = driver_with_lease()
    driver.feed(
        assigned(revision=2, a=to_run(epoch=5)), assigned(revision=3, a=to_release(epoch=5))
    )
    assert driver.feed(renewed(revision=4, overdue={"a"})) == [Revoke("a", epoch=5)]
    assert driver.feed(renewed(revision=5, overdue={"a"})) == []
    assert driver.reconciler.held() == {}
    # The shard is no longer overdue because it has another owner. It must stay revoked.
    assert driver.feed(renewed(revision=6)) == []
    assert driver.feed(CallbackEnded("a")) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]


def test_an_overdue_notice_that_is_older_than_the_assignment_is_ignored():
    driver = driver_running("a", epoch=5)
    driver.feed(assigned(revision=9, a=to_run(epoch=8)))
    # `withheld` keeps the overdue keys that were not assigned again later. "a" was, at revision 9.
    assert driver.reconciler.withheld(Cursor("c1", revision=8), ["a", "b"]) == ["b"]
    assert driver.feed(renewed(revision=8, overdue={"a"})) == []
    assert driver.feed(renewed(revision=9, overdue={"a"})) == [Stop("a", epoch=8)]


def test_a_late_renewal_stops_overdue_shards_and_starts_none():
    driver = driver_running("a", epoch=5)
    driver.feed(Suspended())
    # `is_late`: the response took so long that the lease is still suspended.
    assert driver.feed(renewed(revision=3, overdue={"a"}, is_late=True)) == [Stop("a", epoch=5)]
    assert driver.feed(assigned(revision=4, a=to_run(epoch=6), b=to_run(epoch=7))) == []
    assert driver.feed(CallbackEnded("a")) == [ack_released("a", epoch=5)]
    assert driver.feed(renewed(revision=4)) == [Start("a", epoch=6), Start("b", epoch=7)]


# Stops that hang


@pytest.mark.parametrize("is_closed", [False, True], ids=["overdue release", "closed incarnation"])
def test_an_assignment_blocked_by_a_hung_stop_fails(is_closed):
    driver = driver_running("a", epoch=5)
    # The stop begins because the incarnation was closed, or for a release that is then overdue.
    if is_closed:
        driver.feed(Closed(), renewed(revision=3, ttl_s=10.0))
    else:
        driver.feed(
            assigned(revision=2, a=to_release(epoch=5)),
            renewed(revision=3, overdue={"a"}, ttl_s=10.0),
        )
    # The shard is assigned again, but cannot start while its stop runs.
    assert driver.feed(assigned(revision=4, a=to_run(epoch=9))) == []
    assert driver.reconciler.wake_at() == 10.0  # its next timer: a stop is hung after one lease
    driver.now = 10.0
    assert driver.feed(TimePassed()) == [ack_failed("a", epoch=9, error=HUNG_STOP)]
    assert driver.reconciler.wake_at() is None
    assert driver.feed(assigned(revision=5, a=to_run(epoch=9))) == []
    # When the stop returns, the failed epoch does not start but the next one does.
    driver.feed(CallbackEnded("a"))
    assert driver.feed(assigned(revision=6, a=to_run(epoch=9))) == []
    assert driver.feed(assigned(revision=7, a=to_run(epoch=11))) == [Start("a", epoch=11)]


@pytest.mark.parametrize("epoch", [5, 9], ids=["same epoch", "higher epoch"])
def test_an_assignment_fails_if_the_stop_from_a_lost_lease_hangs_for_another_lease(epoch):
    driver = driver_running("a", epoch=5)
    assert driver.feed(Lost()) == [Stop("a", epoch=5)]
    driver.feed(renewed(revision=3, ttl_s=10.0))
    assert driver.feed(assigned(revision=4, a=to_run(epoch=epoch))) == []
    driver.now = 9.0
    assert driver.feed(TimePassed()) == []  # a stop that is only slow is waited for
    driver.now = 10.0
    assert driver.feed(TimePassed()) == [ack_failed("a", epoch=epoch, error=HUNG_STOP)]
    assert driver.feed(assigned(revision=5, a=to_run(epoch=epoch))) == []
    driver.feed(CallbackEnded("a"))
    # The stop has returned. The failed epoch does not start, but the next one does.
    assert driver.feed(assigned(revision=6, a=to_run(epoch=epoch))) == []
    assert driver.feed(assigned(revision=7, a=to_run(epoch=11))) == [Start("a", epoch=11)]


def test_a_stop_that_ends_soon_after_the_lease_is_regained_allows_the_same_epoch():
    driver = driver_running("a", epoch=5)
    driver.feed(Lost(), renewed(revision=3, ttl_s=10.0), assigned(revision=4, a=to_run(epoch=5)))
    driver.now = 9.0
    assert driver.feed(CallbackEnded("a")) == [Start("a", epoch=5)]


def test_a_stop_under_a_valid_lease_is_always_awaited():
    driver = driver_running("a", epoch=5)
    driver.feed(
        assigned(revision=2, a=to_release(epoch=5)), assigned(revision=3, a=to_run(epoch=9))
    )
    driver.now = 1000.0
    assert driver.reconciler.wake_at() is None
    assert driver.feed(TimePassed()) == []
