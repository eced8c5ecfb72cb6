"""Tells an executor what it cannot see by itself, for its readiness check."""

from math import ceil

from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.failures.health.retries import Standing
from coordinator.core.failures.health.verdict import Signal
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
    """The backoff that counts for the executor's readiness, if it has one."""
    if keeps_crashing_under_its_name(soft, executor):
        return Fault.CRASHES
    row = soft.exclusions.rows[Fault.FAILURES].get(executor)
    return Fault.FAILURES if row is not None and row.is_active else None


def keeps_crashing_under_its_name(soft: SoftState, executor: str) -> bool:
    """Whether the executor's crashes must stop rollouts and restarts.

    A successor's record may come from a deploy that kills each worker, and must not stall that
    deploy. The crashes of a storm do not count either, or no executor would be ready.
    """
    row = soft.exclusions.rows[Fault.CRASHES].get(executor)
    if row is None or not row.is_active or not soft.successions.has_crashed(executor):
        return False
    crashed_at = row.until - row.delay_s
    return soft.crashes.storm_until < crashed_at
