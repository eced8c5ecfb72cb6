"""Remembers when callers last asked for the shards that fail to start.

Only an owner can tell that a shard is idle, and a shard that never starts has none. Its callers do
reach the leader, because they look up a key without an owner. The executor that reports the failure
says for how long the shard must be kept without such a lookup.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from coordinator.core.model.shard import Cause, Shard
from coordinator.core.state.namespace import NamespaceState


@dataclass(slots=True)
class FailingKey:
    """A shard whose start has failed, and that may end."""

    asked_at: float
    is_new: bool
    """Whether it has never started."""
    timeout_s: float = 0.0
    failed_at: float = 0.0
    failed_epoch: int = 0


class FailingKeys(dict[str, FailingKey]):
    """By key."""

    next_review_at = 0.0

    def record_failure(
        self,
        namespace: NamespaceState,
        shard: Shard,
        now: float,
        *,
        idle_timeout_s: float,
        new_timeout_s: float,
    ) -> None:
        """Record a failed start of the shard's current assignment. A timeout of 0 is none."""
        known = self.pop(shard.key, None) or FailingKey(now, has_never_started(namespace, shard))
        if shard.key in namespace.clean_stops.epochs:  # it ran between two heartbeats
            known.is_new = False
        timeouts = [idle_timeout_s, new_timeout_s if known.is_new else 0.0]
        if any(timeouts):
            known.timeout_s = min(filter(None, timeouts))
            known.failed_at, known.failed_epoch = now, shard.epoch
            self[shard.key] = known

    def record_lookups(self, keys: Iterable[str], now: float) -> None:
        """Record that a caller has asked for these keys."""
        for known in filter(None, map(self.get, keys)):
            known.asked_at = now


def has_never_started(namespace: NamespaceState, shard: Shard) -> bool:
    """Whether the replicated state shows that no earlier assignment of the shard has started."""
    return is_first_assignment(shard) or shard.key in namespace.never_started.epochs


def is_first_assignment(shard: Shard) -> bool:
    """Whether the shard has had no other owner, and its owner no other run of it."""
    return shard.previous is None and shard.cause is Cause.PLACED
