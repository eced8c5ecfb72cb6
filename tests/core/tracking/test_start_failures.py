"""Failed starts ban executors, delay retries and can put a shard at fault."""

from coordinator.core.model.shard import Cause, Shard
from coordinator.core.tracking.failures.backoff import ExecutorBackoff
from coordinator.core.tracking.failures.start_failures import StartFailureTracker
from tests.core.heartbeats import NOW


def failed_shard(key: str = "0", where: str = "e1", number: int = 1) -> Shard:
    return Shard(key=key, epoch=number, cause=Cause.FAILED, previous=where)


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
    second = failed_shard(where="e2", number=2)
    tracker.record_failure(second, ["e1", "e2"], NOW)
    assert tracker.ready([second], NOW) == []
    assert tracker.next_retry(NOW) == NOW + 5
    assert tracker.ready([second], NOW + 5) == [second]
    assert tracker.bans("0", ["e1", "e2"]) == frozenset()


def test_bans_that_would_leave_a_shard_nowhere_to_go_are_lifted() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(), ["e1", "e2"], NOW)
    assert tracker.bans("0", ["e1"]) == frozenset()
    assert tracker.bans("other", ["e1"]) == frozenset()


def test_a_shard_is_at_fault_only_if_another_started_between_its_failures() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed_shard(number=2), ["e1"], NOW)
    tracker.record_running("e1", {"earlier": 1})
    tracker.record_failure(failed_shard(number=3), ["e1"], NOW)
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (1, False)
    tracker.record_running("e1", {"later": 4})
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (0, False)
    tracker.record_failure(failed_shard(number=5), ["e1"], NOW)
    assert tracker.is_at_fault("0")


def test_shards_that_did_not_fail_have_no_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    vacant = [Shard(key="0"), Shard(key="1", cause=Cause.FAILED)]
    assert tracker.ready(vacant, NOW) == vacant
    assert len(tracker) == 0
