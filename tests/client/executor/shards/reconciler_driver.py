"""Drives a `Reconciler`, the executor's pure state machine, and builds its events and actions.

The reconciler's tests use this. A reconciler takes events, such as a lease renewal or the end of a
callback, and returns actions, such as starting a shard or sending an acknowledgement. A `revision`
is the position in the namespace's history that a response reflects.
"""

from collections.abc import Iterable
from typing import Any

from shard_coordinator.executor.shards.events import (
    Acknowledge,
    Action,
    AssignmentSet,
    CallbackEnded,
    Event,
    Outcome,
    Renewed,
    SetArrived,
)
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.wire.protocol import Cursor
from tests.client.assignments import Assignment, to_run


def renewed(
    revision: int, *, cluster_id: str = "c1", overdue: Iterable[str] = (), **fields: Any
) -> Renewed:
    """The event for a heartbeat response. It does not renew the `overdue` keys.

    Those are the shards whose stop has missed the deadline of their handoff.
    """
    return Renewed(Cursor(cluster_id, revision), frozenset(overdue), **fields)


def assigned(revision: int, *, cluster_id: str = "c1", **by_key: Assignment) -> SetArrived:
    """The event for a poll response with the executor's complete set of assignments."""
    return SetArrived(AssignmentSet(Cursor(cluster_id, revision), by_key))


def ack_released(key: str, epoch: int) -> Acknowledge:
    return Acknowledge(Outcome.RELEASED, key, epoch)


def ack_prepared(key: str, epoch: int) -> Acknowledge:
    return Acknowledge(Outcome.PREPARED, key, epoch)


def ack_failed(key: str, epoch: int, error: str) -> Acknowledge:
    return Acknowledge(Outcome.FAILED, key, epoch, error)


class Driver:
    """Feeds a reconciler events at the time `now`, which the test sets.

    With `has_prepare`, the executor has a callback that warms a shard up before it is handed over.
    """

    def __init__(self, *, has_prepare: bool = False) -> None:
        self.reconciler = Reconciler(has_prepare=has_prepare)
        self.now = 0.0

    def feed(self, *events: Event) -> list[Action]:
        """Apply the events and return the actions of the last one."""
        actions = []
        for event in events:
            actions = self.reconciler.step(event, self.now)
        return actions


def driver_with_lease(*, has_prepare: bool = False) -> Driver:
    """Return a driver with a lease, granted at revision 1, and no shards."""
    driver = Driver(has_prepare=has_prepare)
    driver.feed(renewed(revision=1))
    return driver


def driver_running(key: str, *, epoch: int) -> Driver:
    """Return a driver that has started one shard, assigned at revision 2."""
    driver = driver_with_lease()
    driver.feed(assigned(revision=2, **{key: to_run(epoch=epoch)}), CallbackEnded(key))
    assert driver.reconciler.held() == {key: epoch}
    return driver
