"""Failed starts ban executors, delay retries and can put a shard at fault.

`StartFailureTracker` must tell a broken shard from an outage of a shared dependency. A shard is *at
fault* if it failed both before and after another shard started; epochs give the order. `bans`
returns the executors that a shard must avoid, `ready` the shards that may be retried now, and
`open_names` lists the executors that may be given shards.

The tracker reports to an `ExecutorBackoff`, which decides when an executor is backed off. That is
not tested here.
"""

from coordinator.core.model.shard import Cause, Shard
from coordinator.core.tracking.failures.backoff import ExecutorBackoff
from coordinator.core.tracking.failures.start_failures import StartFailureTracker
from tests.core.heartbeats import NOW


def failed_shard(key: str = "0", executor: str = "e1", failed_epoch: int = 1) -> Shard:
    """An unassigned shard whose start under this epoch has failed on `executor`."""
    return Shard(key=key, epoch=failed_epoch, cause=Cause.FAILED, previous=executor)


def test_each_failed_start_counts_once_however_often_it_is_seen() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    for _ in range(3):
        tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
        assert tracker.ready([failed_shard()], NOW) == [failed_shard()]
    assert tracker.bans("0", open_names=["e1", "e2"]) == {"e1"}
    assert tracker.next_retry(NOW) is None


def test_failing_on_every_executor_starts_a_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
    second = failed_shard(executor="e2", failed_epoch=2)
    tracker.record_failure(second, open_names=["e1", "e2"], now=NOW)
    assert tracker.ready([second], NOW) == []
    assert tracker.next_retry(NOW) == NOW + 5  # the first retry delay
    assert tracker.ready([second], NOW + 5) == [second]
    assert tracker.bans("0", open_names=["e1", "e2"]) == frozenset()  # the next round may use both


def test_bans_that_would_leave_a_shard_nowhere_to_go_are_lifted() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
    assert tracker.bans("0", open_names=["e1"]) == frozenset()
    assert tracker.bans("other", open_names=["e1"]) == frozenset()


def test_a_shard_is_at_fault_only_if_another_started_between_its_failures() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(failed_epoch=2), open_names=["e1"], now=NOW)
    # Another shard runs under epoch 1, so it started before the failures. `unexplained` counts the
    # failing shards since whose first failure no shard has started.
    tracker.record_running("e1", {"earlier": 1})
    tracker.record_failure(failed_shard(failed_epoch=3), open_names=["e1"], now=NOW)
    assert tracker.unexplained() == 1
    assert not tracker.is_at_fault("0")
    # Another shard starts under epoch 4, so starts work again. Only a further failure is a fault.
    tracker.record_running("e1", {"later": 4})
    assert tracker.unexplained() == 0
    assert not tracker.is_at_fault("0")
    tracker.record_failure(failed_shard(failed_epoch=5), open_names=["e1"], now=NOW)
    assert tracker.is_at_fault("0")


def test_shards_without_a_recorded_failure_have_no_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    # The tracker has recorded no failure for either shard, whatever their records say.
    vacant = [Shard(key="0"), Shard(key="1", cause=Cause.FAILED)]
    assert tracker.ready(vacant, NOW) == vacant
    assert len(tracker) == 0
