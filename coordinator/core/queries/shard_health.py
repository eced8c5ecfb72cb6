"""Tells operators whether assigned shards are starting, running or failing."""

from collections import Counter
from collections.abc import Iterator
from enum import StrEnum
from itertools import filterfalse, islice
from typing import Final

from coordinator.core.failures.health.retries import Standing
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

EXAMINED_MAX: Final = 5_000
"""Failing shards read for one description, so that an outage does not slow every scrape."""
_RETRIES_EXAMINED_MIN: Final = 50  # for each executor


class Health(StrEnum):
    """What a shard's owner reports about its work."""

    STARTING = "starting"
    RUNNING = "running"
    FAILING = "failing"


def health_of(
    namespace: NamespaceState, soft: SoftState, shard: Shard, now: float
) -> Health | None:
    """The shard's health. None if its owner's reports are missing, or it is not meant to run."""
    if shard.executor is None:
        awaits_retry = shard.is_auto_parked or shard.key in namespace.strikes.failed
        return Health.FAILING if awaits_retry else None
    if not _has_current_report(namespace, soft, shard.executor, now):
        return None
    if namespace.executors[shard.executor].predecessor is not None:
        return Health.STARTING
    series = soft.tasks.of_task_or_job(shard)
    if soft.fails_as_a_whole(shard.executor) or (series is not None and series.is_down):
        return Health.FAILING
    if soft.unstarted.since_ms(shard) is None:
        return Health.RUNNING
    return Health.FAILING if _has_not_recovered(soft, shard.key) else Health.STARTING


def _has_not_recovered(soft: SoftState, key: str) -> bool:
    known = soft.failures.get(key)
    return known is not None and known.standing is not Standing.WORKS


def _next_attempts(namespace: NamespaceState, soft: SoftState, executor: str) -> list[str]:
    """The failed shards that are starting again on an executor with a current report."""
    limit = max(_RETRIES_EXAMINED_MIN, EXAMINED_MAX // len(namespace.executors))
    owned = namespace.owned(executor)
    keys = islice(owned if len(owned) < len(soft.failures) else soft.failures, limit)
    shards = (namespace.shards[key] for key in keys if key in owned)
    return [
        shard.key
        for shard in shards
        if _has_not_recovered(soft, shard.key)
        and soft.unstarted.since_ms(shard) is not None
        and soft.tasks.of_task_or_job(shard) is None
    ]


def executor_health(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> Counter[Health] | None:
    """Count an executor's shards by health. None if its reports are missing."""
    if not _has_current_report(namespace, soft, executor, now):
        return None
    owned = len(namespace.owned(executor))
    if namespace.executors[executor].predecessor is not None:
        return Counter({Health.STARTING: owned})
    if soft.fails_as_a_whole(executor):
        return Counter({Health.FAILING: owned})
    retried = len(_next_attempts(namespace, soft, executor)) if soft.failures else 0
    failing = min(owned, soft.tasks.count_owned_failing(namespace, executor) + retried)
    starting = min(owned - failing, max(0, soft.unstarted.count(namespace, executor) - retried))
    running = owned - failing - starting
    return Counter({Health.STARTING: starting, Health.RUNNING: running, Health.FAILING: failing})


def namespace_health(namespace: NamespaceState, soft: SoftState, now: float) -> Counter[Health]:
    """Count the shards whose health is known."""
    counts = Counter(dict.fromkeys(Health, 0))
    counts[Health.FAILING] = len(namespace.strikes.failed) + len(namespace.strikes.auto_parked)
    for executor in namespace.executors:
        counts.update(executor_health(namespace, soft, executor, now))
    return counts


def failing_keys(namespace: NamespaceState, soft: SoftState) -> Iterator[str]:
    """Yield the shards whose task is failing, and those that wait for another attempt."""
    for executor in sorted(soft.tasks.executors):
        yield from soft.tasks.down(namespace, executor)
    yield from namespace.strikes.failed


def blamed_keys(namespace: NamespaceState, soft: SoftState) -> dict[str, None]:
    """The shards that fail everywhere while others work."""
    parked = namespace.strikes.auto_parked
    others = soft.failures.blamed_among(filterfalse(parked.__contains__, soft.failures))
    return parked | dict.fromkeys(filter(namespace.shards.__contains__, others))


def _has_current_report(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> bool:
    record = namespace.executors[executor]
    if record.evicted or soft.leases.is_silent(executor, namespace.info.policy.lease_ttl_s, now):
        return False
    return executor in soft.unstarted or record.predecessor is not None


def all_failing_keys(namespace: NamespaceState, soft: SoftState) -> Iterator[str]:
    """Like `failing_keys`, plus those with a failing job or owner, a park, or a next attempt.

    Keys can repeat.
    """
    yield from failing_keys(namespace, soft)
    for executor in namespace.executors:
        owned = namespace.owned(executor)
        yield from filter(owned.__contains__, soft.tasks.scheduled.get(executor, ()))
        if soft.fails_as_a_whole(executor):
            yield from owned
        elif soft.failures and executor in soft.unstarted:
            yield from _next_attempts(namespace, soft, executor)
    yield from namespace.strikes.auto_parked
