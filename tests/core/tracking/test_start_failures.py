"""Failed starts ban executors, delay retries and can put a shard at fault.

`StartFailureTracker` must tell a broken shard from an outage of a shared dependency. A shard is *at
fault* if it failed both before and after another shard started; epochs give the order. The lists of
executors in these calls are the open ones, and `ready` returns the shards that may be retried now.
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
        tracker.record_failure(failed_shard(), ["e1", "e2"], NOW)
        assert tracker.ready([failed_shard()], NOW) == [failed_shard()]
    assert tracker.bans("0", ["e1", "e2"]) == {"e1"}
    assert tracker.next_retry(NOW) is None


def test_failing_on_every_executor_starts_a_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(), ["e1", "e2"], NOW)
    second = failed_shard(executor="e2", failed_epoch=2)
    tracker.record_failure(second, ["e1", "e2"], NOW)
    assert tracker.ready([second], NOW) == []
    assert tracker.next_retry(NOW) == NOW + 5  # the first retry delay
    assert tracker.ready([second], NOW + 5) == [second]
    assert tracker.bans("0", ["e1", "e2"]) == frozenset()


def test_bans_that_would_leave_a_shard_nowhere_to_go_are_lifted() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(), ["e1", "e2"], NOW)
    assert tracker.bans("0", ["e1"]) == frozenset()
    assert tracker.bans("other", ["e1"]) == frozenset()


def test_a_shard_is_at_fault_only_if_another_started_between_its_failures() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(failed_epoch=2), ["e1"], NOW)
    # A start under epoch 1 precedes the failures, so the shard stays `unexplained`: no other shard
    # has started since it first failed.
    tracker.record_running("e1", {"earlier": 1})
    tracker.record_failure(failed_shard(failed_epoch=3), ["e1"], NOW)
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (1, False)
    tracker.record_running("e1", {"later": 4})
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (0, False)
    tracker.record_failure(failed_shard(failed_epoch=5), ["e1"], NOW)
    assert tracker.is_at_fault("0")


def test_shards_without_a_recorded_failure_have_no_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    # The tracker has recorded no failure for either shard, whatever their records say.
    vacant = [Shard(key="0"), Shard(key="1", cause=Cause.FAILED)]
    assert tracker.ready(vacant, NOW) == vacant
    assert len(tracker) == 0
