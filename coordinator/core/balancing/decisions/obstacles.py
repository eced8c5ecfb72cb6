"""Lists the holds that keep a shard in place, and the bans that keep it off an executor."""

from collections.abc import Collection, Iterable, Iterator

from coordinator.core.balancing.trackers.modes import Mode
from coordinator.core.model.shard import Cause
from coordinator.core.planner import ShardHold
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def held_shards(
    namespace: NamespaceState, soft: SoftState, unmeasured: Iterable[str], now: float
) -> Iterator[tuple[ShardHold, Iterable[str]]]:
    """Yield each hold with its keys. Of a shard's holds, the last one counts."""
    cooling = soft.balancer.cooldown_until.items()
    yield ShardHold.COOLDOWN, (key for key, until in cooling if until > now)
    yield ShardHold.UNMEASURED, unmeasured
    for executor in soft.tasks.executors:
        # Only the verdict moves a failing shard. Any other move would discard its evidence.
        yield ShardHold.FAILING, soft.tasks.failing(namespace, executor)
    yield ShardHold.FAILING, (key for key, one in soft.job_failures.moved.items() if one.source)
    yield ShardHold.FAILED_STOP, soft.balancer.failed_moves.held
    yield ShardHold.BUSY, soft.work.busy_keys(now)
    yield ShardHold.PINNED, namespace.pinned
    yield ShardHold.IN_FLIGHT, namespace.in_flight
    yield ShardHold.IN_FLIGHT, soft.starts.keys()


def applies(hold: ShardHold, mode: Mode, namespace: NamespaceState, key: str) -> bool:
    """Whether a shard's hold applies in this mode."""
    if not mode.is_urgent or hold not in (ShardHold.COOLDOWN, ShardHold.UNMEASURED):
        return True
    if hold is ShardHold.UNMEASURED or mode.restores_placement:
        return False
    shard = namespace.shards.get(key)
    is_manual = shard is not None and shard.cause is Cause.OPERATOR
    return is_manual or namespace.info.policy.balancer.cooldown_s is not None


def find_bans(soft: SoftState, key: str, available: Collection[str]) -> frozenset[str]:
    """The executors that do not list the shard, or on which it has failed."""
    return soft.failures.bans(key, available).union(soft.key_lists.bans().get(key, ()))
