"""Tells an executor what it cannot see by itself, for its readiness check."""

from math import ceil

from coordinator.core.health.exclusions import Exclusion, Fault
from coordinator.core.health.retries import Standing
from coordinator.core.health.verdict import Signal
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def count_regressions(namespace: NamespaceState, soft: SoftState, executor: str) -> int:
    """Count the shards that began to fail on the executor, and are not known to be broken.

    Those that were taken from it count as at most half of an average executor's shards. After a
    repair it gets other shards, which must be able to outnumber them.
    """
    count = 0
    if taken := soft.failures.first_failed_on.get(executor):
        count = min(len(taken), ceil(len(namespace.shards) / len(namespace.executors) / 2))
    for key, series in soft.tasks.of_executor(executor).items():
        has_only_failed = series.needs_success and not series.has_worked
        if series.signal is Signal.TASK or has_only_failed:
            count += soft.failures.standing(key) is Standing.WORKS
    return count + _count_failed_jobs(soft, executor)


def _count_failed_jobs(soft: SoftState, executor: str) -> int:
    """A job counts only if the executor may be at fault: not for a few shards, or in an outage."""
    tracker, count = soft.job_failures, 0
    for job, status in tracker.of_executor(executor).items():
        if (
            status.regressed > count
            and status.counts_against_release
            and job not in tracker.outages
        ):
            count = status.regressed
    if tracker.moved:
        count += sum(one.is_regression for one in tracker.awaited_from(executor))
    return count


def backoff_cause(soft: SoftState, executor: str) -> Fault | None:
    """Why the executor is backed off, if it is. After crashes, it is then not ready."""
    for fault in (Fault.CRASHES, Fault.FAILURES):
        row = soft.exclusions.rows[fault].get(executor)
        if row is None or not row.is_active:
            continue
        if row.spared is None or _must_stop_rollout(soft, executor, row):
            return fault
    return None


def _must_stop_rollout(soft: SoftState, executor: str, row: Exclusion) -> bool:
    """Whether an executor that keeps crashing is not ready, although it still gets shards.

    Readiness can also decide about its traffic. So only crashes under its own name count, and not
    those of a storm, after which no executor would be ready.
    """
    crashed_at = row.until - row.delay_s
    return soft.successions.has_crashed(executor) and soft.crashes.storm_until < crashed_at
