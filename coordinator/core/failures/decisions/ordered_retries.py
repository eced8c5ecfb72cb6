"""Ends the wait before a failing shard's next attempt, because an operator asks for that.

Such a shard waits in one of three places: in a park, unassigned until its retry, or on an owner
that delays the restart of its task. It changes between them within seconds, so the operator cannot
know which applies. The command that ends a park therefore ends the other two waits as well.
"""

from math import inf

from coordinator.core.failures.health.retries import Standing
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def is_being_retried(soft: SoftState, shard: Shard) -> bool:
    """Whether the shard's start or task has failed, and is not known to work again."""
    has_failed = soft.failures.standing(shard.key) is not Standing.WORKS
    return has_failed or soft.tasks.of_shard(shard) is not None


def awaits_retry(namespace: NamespaceState, soft: SoftState, shard: Shard) -> bool:
    """Whether the shard is between two attempts, and not parked."""
    series = soft.tasks.of_shard(shard)
    return shard.key in namespace.strikes.failed or (series is not None and not series.running_s)


def retry_now(soft: SoftState, shard: Shard, now: float) -> None:
    """Make the next assignment due, and tell the owner to restart the task."""
    if (known := soft.failures.get(shard.key)) is not None:
        known.retry_at, soft.idle_until = min(known.retry_at, now), -inf
    if shard.executor is not None and soft.tasks.of_shard(shard) is not None:
        soft.tasks.retry_orders.setdefault(shard.executor, {})[shard.key] = shard.epoch
