"""Describes the scheduled jobs that fail. A few shards make a notice, and many page."""

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

from coordinator.core.health.jobs import JobStatus
from coordinator.core.queries.conditions.executors import RECENT_MINUTES
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.queries.failures import FEW_SHARDS, FEW_SHARDS_RATIO, LARGE_SHARE, error_text
from coordinator.core.tracking.failures.jobs import UNNAMED
from coordinator.core.tracking.failures.tasks import FAILING_MIN_S

JOBS_NAMED_MAX: Final = 3


def failing_jobs(seen: Observation) -> Iterator[Finding]:
    """Scheduled jobs that keep failing for a few shards."""
    if message := describe_failing_jobs(seen, is_widespread=False):
        yield Finding(message)


def describe_failing_jobs(seen: Observation, *, is_widespread: bool) -> str:
    """Describe the jobs that keep failing for many shards, or else those that do for few."""
    tracker, sentences = seen.soft.job_failures, []
    for job in tracker.failing_jobs():
        statuses = tracker.of_job(job).values()
        lasting = [one for one in statuses if one.failing_since <= seen.now - FAILING_MIN_S]
        total = len(seen.namespace.shards) if job == UNNAMED else sum(s.shards for s in statuses)
        if lasting and _is_widespread(lasting, total, seen.now) == is_widespread:
            subject = "A job" if job == UNNAMED else f"Job {job}"
            count = sum(status.failing for status in statuses)
            example = _example(seen, job, lasting)
            sentences.append(f"{subject} fails for {count} of {total} shard(s){example}.")
    if (others := len(sentences) - JOBS_NAMED_MAX) > 0:
        sentences[JOBS_NAMED_MAX:] = [f"{others} more job(s) fail."]
    return " ".join(sentences)


def _is_widespread(statuses: Collection[JobStatus], total: int, now: float) -> bool:
    affected = sum(status.affected for status in statuses)
    if affected >= total or affected > max(1, LARGE_SHARE * total):
        return True
    failures = (one for status in statuses for one in status.failures.values())
    ages_s = (now - one.first_at for one in failures if not one.is_inherited)
    new = sum(FAILING_MIN_S <= age_s < 60 * RECENT_MINUTES for age_s in ages_s)
    return new > max(FEW_SHARDS, FEW_SHARDS_RATIO * total)


def _example(seen: Observation, job: str, statuses: Collection[JobStatus]) -> str:
    """Name one of the failing shards, with its error if that is known."""
    namespace, soft = seen.namespace, seen.soft
    keys = (key for status in statuses for key in status.failures if key in namespace.shards)
    if (key := min(islice(keys, 100), default=None)) is None:
        return ""
    errors = (record.error for record in soft.jobs.records(namespace, key) if record.job == job)
    error = next(errors, "") or error_text(soft, namespace.shards[key])
    return f", such as {key}: {error.rstrip('.') or 'no error is known'}"
