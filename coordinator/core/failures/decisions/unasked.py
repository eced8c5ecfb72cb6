"""Retires the shards that keep failing to start, once nobody asks for them.

A mistyped key would otherwise be retried for ever, and its hold would page. The next lookup
creates it again. A shard that has ever started may have work that only its next start can find, so
the executor says whether such a shard may go too.
"""

from itertools import islice
from typing import Final

from coordinator.core.commands import Command, RetireShard
from coordinator.core.failures.decisions.poison import PARKS_MAX
from coordinator.core.failures.health.retries import Standing
from coordinator.core.failures.trackers.unasked import FailingKey
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.strike_index import crashes_of
from coordinator.core.tracking.soft_state import SoftState

REVIEW_INTERVAL_S: Final = 1.0
REVIEWED_PER_S: Final = 50_000

LOOKUP_S: Final = 1.0
"""Callers do not look a key up while it has an owner. After a failure, they get this long."""


def plan_unasked(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Retire the next failing shards whose timeout has passed without a lookup."""
    failing = soft.failing_keys
    if not failing or now < failing.next_review_at:
        return []
    for key in [key for key, one in failing.items() if _is_outdated(namespace, soft, key, one)]:
        del failing[key]
    due = (key for key, one in failing.items() if _is_due(namespace.shards[key], one, now))
    keys = [*islice(due, PARKS_MAX)]
    if len(keys) < PARKS_MAX:
        failing.next_review_at = now + max(REVIEW_INTERVAL_S, len(failing) / REVIEWED_PER_S)
    name = namespace.info.name
    return [RetireShard(namespace=name, key=key, by=COORDINATOR, at_ms=at_ms) for key in keys]


def _is_outdated(namespace: NamespaceState, soft: SoftState, key: str, known: FailingKey) -> bool:
    """Whether the shard is gone, was declared, has a wake, or has started since its failure."""
    if key not in namespace.temporary or key in namespace.wakes.by_key:
        return True
    has_next_run = namespace.shards[key].epoch > known.failed_epoch
    return has_next_run and soft.failures.standing(key) is Standing.WORKS


def _is_due(shard: Shard, known: FailingKey, now: float) -> bool:
    if now < max(known.asked_at + known.timeout_s, known.failed_at + LOOKUP_S):
        return False
    # An operator's park or pin stays, and so does the evidence that a key crashes its workers.
    is_waiting = shard.state is ShardState.VACANT or shard.is_auto_parked
    is_kept = shard.pin is not None or crashes_of(shard) > 0
    return is_waiting and shard.epoch == known.failed_epoch and not is_kept
