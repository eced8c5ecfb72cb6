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
    is_replicated: bool = False
    """Whether the replicated state has `is_new` too. It then knows better, because it forgets that
    when an assignment ends without a failed start, even if no heartbeat has shown the run."""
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
        can_replicate: bool = False,
    ) -> bool:
        """Record a failed start of the shard's current assignment. A timeout of 0 is none.

        Returns whether to replicate that the key has never started. It would stay for ever if a
        later leader took it to have started.
        """
        is_new = has_never_started(namespace, shard)
        known = self.pop(shard.key, None) or FailingKey(now, is_new)
        if known.is_replicated:
            known.is_new &= is_new
        if shard.key in namespace.clean_stops.epochs:  # it ran between two heartbeats
            known.is_new = False
        timeouts = [idle_timeout_s, new_timeout_s if known.is_new else 0.0]
        if any(timeouts):
            known.timeout_s = min(filter(None, timeouts))
            known.failed_at, known.failed_epoch = now, shard.epoch
            self[shard.key] = known
        needs_record = is_new and known.is_new and new_timeout_s > 0 and not idle_timeout_s
        known.is_replicated = can_replicate and needs_record
        return known.is_replicated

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
