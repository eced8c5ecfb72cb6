"""How `Reconciler`, the executor's pure state machine, prepares a shard as a handoff's target.

The target warms the shard up with its `on_prepare` callback while the owner still runs it.

`driver.feed(events...)` returns the actions of the last event. `renewed` is a heartbeat response,
and `assigned` the complete set of assignments. `Suspended` means that renewals are late, and `Lost`
that the lease ended. `CallbackEnded` ends the shard's callback in progress; with `was_begun=False`
it was skipped while still queued. `held()` has the shards that are starting or started, and
`wake_at()` is the time of the reconciler's next timer.
"""

from shard_coordinator.executor.shards.events import (
    CallbackEnded,
    Leaving,
    Lost,
    Prepare,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.shards.local_shard import PREPARED_LINGER_S
from tests.client.assignments import to_prepare, to_run
from tests.client.executor.shards.reconciler_driver import (
    ack_failed,
    ack_prepared,
    assigned,
    driver_with_lease,
    renewed,
)


def test_without_a_prepare_callback_a_shard_counts_as_prepared():
    driver = driver_with_lease()
    assert driver.feed(assigned(revision=2, a=to_prepare(epoch=5))) == [ack_prepared("a", epoch=5)]


def test_a_prepared_shard_is_acknowledged_and_starts_warm():
    driver = driver_with_lease(has_prepare=True)
    assert driver.feed(assigned(revision=2, a=to_prepare(epoch=5))) == [Prepare("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == [ack_prepared("a", epoch=5)]
    assert driver.reconciler.held() == {}
    assert driver.feed(assigned(revision=3, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_a_shard_assigned_while_it_is_being_prepared_starts_afterwards():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)))
    assert driver.feed(assigned(revision=3, a=to_run(epoch=6))) == []
    assert driver.feed(CallbackEnded("a")) == [Start("a", epoch=6)]


def test_a_prepared_shard_stays_warm_while_its_owner_releases_it():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)), CallbackEnded("a"))
    assert driver.feed(assigned(revision=3)) == []
    # A prepared shard that is no longer assigned is kept for `PREPARED_LINGER_S`.
    driver.now = PREPARED_LINGER_S - 0.1
    assert driver.feed(TimePassed(), assigned(revision=4, a=to_run(epoch=6))) == [
        Start("a", epoch=6)
    ]


def test_a_prepared_shard_that_goes_elsewhere_is_stopped_but_not_released():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(
        assigned(revision=2, a=to_prepare(epoch=5)), CallbackEnded("a"), assigned(revision=3)
    )
    driver.now = driver.reconciler.wake_at()
    assert driver.now == PREPARED_LINGER_S
    assert driver.feed(TimePassed()) == [Stop("a", epoch=5)]
    assert driver.feed(CallbackEnded("a")) == []
    assert driver.reconciler.is_empty


def test_a_prepared_shard_stays_warm_for_the_next_handoff():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)), CallbackEnded("a"))
    assert driver.feed(TimePassed()) == []
    # The handoff may have been aborted and started again between two polls.
    assert driver.feed(assigned(revision=2, a=to_prepare(epoch=5))) == [ack_prepared("a", epoch=5)]
    assert driver.feed(assigned(revision=3, a=to_prepare(epoch=7))) == [ack_prepared("a", epoch=7)]


def test_a_prepared_shard_waits_for_its_lease_before_it_starts():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)), CallbackEnded("a"), Suspended())
    assert driver.feed(assigned(revision=3, a=to_run(epoch=6))) == []
    assert driver.feed(renewed(revision=3)) == [Start("a", epoch=6)]


def test_a_prepared_shard_whose_queued_start_was_skipped_stays_prepared():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(
        assigned(revision=2, a=to_prepare(epoch=5)),
        CallbackEnded("a"),
        assigned(revision=3, a=to_run(epoch=6)),
    )
    driver.feed(Suspended())
    assert driver.feed(CallbackEnded("a", was_begun=False)) == []
    assert driver.feed(Lost()) == [Stop("a", epoch=6)]  # it still has something to clean up


def test_a_failed_prepare_is_reported_and_does_not_hinder_the_start():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)))
    assert driver.feed(CallbackEnded("a", error="boom")) == [ack_failed("a", epoch=5, error="boom")]
    assert driver.feed(assigned(revision=3, a=to_run(epoch=6))) == [Start("a", epoch=6)]


def test_a_prepare_that_ends_after_its_lease_was_lost_is_stopped():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)), Lost())
    assert driver.feed(CallbackEnded("a")) == [Stop("a", epoch=5)]


def test_a_leaving_executor_drops_its_prepared_shards():
    driver = driver_with_lease(has_prepare=True)
    driver.feed(assigned(revision=2, a=to_prepare(epoch=5)), CallbackEnded("a"))
    assert driver.feed(Leaving()) == [Stop("a", epoch=5)]
