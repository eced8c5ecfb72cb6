"""Describes the scheduled jobs that keep failing, and decides whether that pages somebody.

Some tenants always have a revoked token, so a failing job is as a rule only a notice. It is
*widespread*, and pages, if it fails for a large share of its shards, or has recently begun to fail
for more than a few. One limit would not do. A high one would miss a release that breaks a tenth of
the tenants, and a low one would page for ever once enough broken tenants have accumulated.

The limits are those for failing tasks, because both raise the same alert.
"""

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

from coordinator.core.failures.health.jobs import JobHealth
from coordinator.core.failures.trackers.jobs import UNNAMED
from coordinator.core.failures.trackers.tasks import FAILING_MIN_S
from coordinator.core.queries.conditions.executors import RECENT_MINUTES
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.queries.failures import FEW_SHARDS, FEW_SHARDS_RATIO, LARGE_SHARE, error_text

JOBS_NAMED_MAX: Final = 3

EXAMPLES_COMPARED_MAX: Final = 100
"""The lowest of so many keys is the example, so that the message seldom changes."""


def failing_jobs(seen: Observation) -> Iterator[Finding]:
    """Scheduled jobs that keep failing for a few shards."""
    return find_failing_jobs(seen, is_widespread=False)


def find_failing_jobs(seen: Observation, *, is_widespread: bool) -> Iterator[Finding]:
    """Describe the jobs that keep failing for many shards, or else those that do for few."""
    tracker, sentences, examples = seen.soft.job_failures, [], []
    for job in tracker.failing_jobs():
        executors = tracker.of_job(job).values()
        # Shorter failures, as during the restart of a database, are not even a notice.
        lasting = [one for one in executors if one.failing_since <= seen.now - FAILING_MIN_S]
        if not lasting:
            continue
        if job == UNNAMED:
            subject, total = "A job", len(seen.namespace.shards)
        else:
            subject, total = f"Job {job}", sum(one.shards for one in executors)
        pages = _affects_large_share(lasting, total) or _has_spread(lasting, total, seen.now)
        if pages == is_widespread:
            count = sum(one.failing for one in executors)
            key = _example_key(seen, lasting)
            example = f", such as {key}: {_error_of(seen, job, key)}" if key else ""
            sentences.append(f"{subject} fails for {count} of {total} shard(s){example}.")
            examples.append(
                ({} if job == UNNAMED else {"JOB": job}) | ({"KEY": key} if key else {})
            )
    if (others := len(sentences) - JOBS_NAMED_MAX) > 0:
        sentences[JOBS_NAMED_MAX:] = [f"{others} more job(s) fail."]
    if sentences:
        names = max(examples[:JOBS_NAMED_MAX], key=len)
        yield Finding(" ".join(sentences), "job_widespread" if is_widespread else "", names=names)


def _affects_large_share(executors: Collection[JobHealth], total: int) -> bool:
    """Whether many fail, however long ago they began. One counts only if there is no other."""
    affected = sum(one.affected for one in executors)
    return affected >= total or affected > max(1, LARGE_SHARE * total)


def _has_spread(executors: Collection[JobHealth], total: int, now: float) -> bool:
    """Whether more than a few shards have recently begun to fail. This page ends by itself.

    A shard that arrived failing does not count, or every deploy would page for the old failures.
    """
    ages_s = (now - at for one in executors for at in one.regression_times())
    recent = sum(FAILING_MIN_S <= age_s < 60 * RECENT_MINUTES for age_s in ages_s)
    return recent > max(FEW_SHARDS, FEW_SHARDS_RATIO * total)


def _example_key(seen: Observation, executors: Collection[JobHealth]) -> str:
    """One of the failing shards; empty if none is known."""
    keys = (key for one in executors for key in one.failures if key in seen.namespace.shards)
    return min(islice(keys, EXAMPLES_COMPARED_MAX), default="")


def _error_of(seen: Observation, job: str, key: str) -> str:
    namespace, soft = seen.namespace, seen.soft
    errors = (record.error for record in soft.jobs.records(namespace, key) if record.job == job)
    error = next(errors, "") or error_text(soft, namespace.shards[key])
    return error.rstrip(".") or "no error is known"
