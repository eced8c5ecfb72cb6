"""Where and when a shard that failed is tried again. `open_names` may be given shards."""

import pytest

from coordinator.core.failures.health.retries import (
    FailedShard,
    FailedShards,
    FailedStarts,
    Standing,
)
from coordinator.core.model.shard import Cause, Shard
from tests.core.heartbeats import NOW


def failed_shard(key: str = "0", executor: str = "e1", failed_epoch: int = 1) -> Shard:
    """An unassigned shard whose start under this epoch has failed on `executor`."""
    return Shard(key=key, epoch=failed_epoch, cause=Cause.FAILED, previous=executor)


def test_a_failed_shard_is_tried_on_another_executor_at_once() -> None:
    tracker = FailedShards()
    tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
    assert [*tracker.ready(["0"], NOW)] == ["0"]
    assert tracker.bans("0", open_names=["e1", "e2"]) == {"e1"}
    assert tracker.next_retry(NOW) is None


def test_failing_on_every_executor_starts_a_retry_delay() -> None:
    tracker = FailedShards()
    tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
    second = failed_shard(executor="e2", failed_epoch=2)
    tracker.record_failure(second, open_names=["e1", "e2"], now=NOW)
    assert [*tracker.ready(["0"], NOW)] == []
    assert tracker.next_retry(NOW) == NOW + 5  # the first retry delay
    assert [*tracker.ready(["0"], NOW + 5)] == ["0"]
    assert tracker.bans("0", open_names=["e1", "e2"]) == frozenset()  # the next round may use both


def test_bans_that_would_leave_a_shard_nowhere_to_go_are_lifted() -> None:
    tracker = FailedShards()
    tracker.record_failure(failed_shard(), open_names=["e1", "e2"], now=NOW)
    assert tracker.bans("0", open_names=["e1"]) == frozenset()
    assert tracker.bans("other", open_names=["e1"]) == frozenset()


def test_eight_of_fifty_executors_count_as_everywhere() -> None:
    tracker, names = FailedShards(), [f"e{number}" for number in range(50)]
    for count, name in enumerate(names[:8], start=1):
        known = tracker.record_failure(failed_shard("0", name, count), names, NOW)
        assert known.failed_everywhere == (count == 8)


def test_shards_without_a_recorded_failure_have_no_retry_delay() -> None:
    tracker = FailedShards()
    tracker.record_failure(failed_shard(), open_names=["e1"], now=NOW)
    assert [*tracker.ready(["0", "1"], NOW)] == ["1"]
    assert "1" not in tracker


@pytest.mark.parametrize(
    ("standing", "fields", "expected"),
    [
        (Standing.WORKS, {}, False),
        (Standing.PARKED, {}, True),
        (Standing.UNDECIDED, {"starts": FailedStarts(1)}, True),
        (Standing.UNDECIDED, {"starts": FailedStarts(1), "works_since": NOW}, False),
        (Standing.SUSPECT, {"failed_everywhere": True, "futile_runs": 2}, True),
        (Standing.SUSPECT, {"failed_everywhere": True}, False),
    ],
)
def test_a_shard_that_is_likely_to_stay_is_not_only_tried(standing, fields, expected) -> None:
    known = FailedShard(NOW, NOW, standing, **fields)
    assert known.is_only_tried(is_first_executor_at_fault=False) == expected
