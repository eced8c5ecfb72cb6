"""`ExecutorBackoff` withholds shards from executors that fail their starts or crash repeatedly.

After a delay the executor is probed with one shard, and a successful start returns it to service.
`excluded` returns the backed-off executors with their reasons, and `probe_at` the time of an
executor's next probe, or None during a probe. Executors are named a, b and c, and shards x and y.
"""

from coordinator.core.tracking.failures.backoff import (
    DELAY_MAX_S,
    FIRST_DELAY_S,
    INCIDENTS_MAX,
    MEMORY_S,
    PROBE_WINDOW_S,
    BackoffReason,
    ExecutorBackoff,
)

EXECUTORS = ("a", "b", "c")
FAILED, CRASHES = BackoffReason.FAILED_STARTS, BackoffReason.CRASHES


def backoff_after_failed_starts(*names):
    """A backoff in which each named executor has failed to start two shards."""
    backoff = ExecutorBackoff()
    for name in names:
        backoff.record_failed_start(name, "x", epoch=1, now=0.0)
        backoff.record_failed_start(name, "y", epoch=2, now=0.0)
    return backoff


def backoff_after_crashes(*names):
    """A backoff in which each named executor has crashed twice."""
    backoff = ExecutorBackoff()
    for name in names:
        backoff.record_crash(name, incarnation="first", now=0.0)
        backoff.record_crash(name, incarnation="second", now=0.0)
    return backoff


def test_repeated_reports_of_one_failing_shard_or_one_crash_start_no_backoff():
    backoff = ExecutorBackoff()
    for epoch in (1, 2):
        backoff.record_failed_start("a", "x", epoch, now=0.0)
        backoff.record_crash("a", incarnation="first", now=0.0)
    assert backoff.excluded(EXECUTORS, now=0.0) == {}


def test_more_failures_during_the_delay_do_not_extend_it():
    backoff = backoff_after_failed_starts("a")
    for number in range(2 * INCIDENTS_MAX):  # more failures than the backoff remembers
        backoff.record_failed_start("a", str(number), epoch=3, now=1.0)
    assert backoff.probe_at("a") == FIRST_DELAY_S[FAILED]


def test_each_failed_probe_doubles_the_delay_up_to_a_limit():
    backoff = backoff_after_failed_starts("a")
    for attempt in range(1, 9):
        now = backoff.probe_at("a")
        backoff.record_probe("a")
        assert backoff.probe_at("a") is None
        backoff.record_failed_start("a", "x", epoch=2 + attempt, now=now)
        expected_delay_s = min(FIRST_DELAY_S[FAILED] * 2**attempt, DELAY_MAX_S[FAILED])
        assert backoff.probe_at("a") - now == expected_delay_s


def test_only_a_start_after_the_failures_ends_the_backoff():
    backoff = backoff_after_failed_starts("a")
    # The failures had epochs 1 and 2, so only epoch 3 was assigned after them.
    backoff.record_success("a", epoch=2)
    assert backoff.excluded(EXECUTORS, now=1.0) == {"a": FAILED}
    backoff.record_success("a", epoch=3)
    assert backoff.excluded(EXECUTORS, now=1.0) == {}


def test_only_a_probe_ends_the_backoff_after_crashes():
    backoff = backoff_after_crashes("a")
    backoff.record_success("a", epoch=9)
    assert backoff.excluded(EXECUTORS, now=1.0) == {"a": CRASHES}
    backoff.record_probe("a")
    backoff.record_success("a", epoch=10)
    assert backoff.excluded(EXECUTORS, now=1.0) == {}


def test_shards_that_fail_everywhere_do_not_count():
    backoff = backoff_after_failed_starts("a")
    # The leader excuses a failure once it finds that the shard fails on other executors too.
    backoff.excuse("a", "x")
    assert backoff.excluded(EXECUTORS, now=1.0) == {"a": FAILED}
    backoff.excuse("a", "y")
    assert backoff.excluded(EXECUTORS, now=1.0) == {}


def test_no_executor_is_excluded_if_all_fail_their_starts():
    assert backoff_after_failed_starts("a", "b").excluded(EXECUTORS, now=1.0) == {
        "a": FAILED,
        "b": FAILED,
    }
    assert backoff_after_failed_starts(*EXECUTORS).excluded(EXECUTORS, now=1.0) == {}


def test_no_executor_is_excluded_if_more_than_a_third_crash():
    assert backoff_after_crashes("a").excluded(EXECUTORS, now=1.0) == {"a": CRASHES}
    assert backoff_after_crashes("a", "b").excluded(EXECUTORS, now=1.0) == {}


def test_a_backoff_ends_without_a_probe_and_is_forgotten():
    backoff, delay_s = backoff_after_failed_starts("a"), FIRST_DELAY_S[FAILED]
    # If no probe is made within `PROBE_WINDOW_S` after the delay, the executor returns anyway.
    assert backoff.excluded(EXECUTORS, delay_s + PROBE_WINDOW_S - 1)
    assert not backoff.excluded(EXECUTORS, delay_s + PROBE_WINDOW_S)
    # Its record is kept for `MEMORY_S` after the delay.
    backoff.forget_old(delay_s + MEMORY_S)
    assert len(backoff) == 1
    backoff.forget_old(delay_s + MEMORY_S + 1)
    assert len(backoff) == 0
