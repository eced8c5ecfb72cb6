"""Counts the moves that use up the limits on concurrent handoffs."""

from coordinator.core.model.shard import Cause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.pace import has_own_limits
from coordinator.core.tracking.soft_state import SoftState


def moves_in_flight(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many moves with these causes count toward the limits: until their start completes."""
    return active_handoffs(namespace, soft, *causes) + soft.starts.count(*causes)


def active_handoffs(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many handoffs with these causes are open, and do not wait for running work."""
    handoffs = sum(namespace.shards[key].next_cause in causes for key in namespace.in_flight)
    waiting = soft.work.waiting_moves(namespace)
    return handoffs - sum(shard.next_cause in causes for shard in waiting)


def free_handoffs(namespace: NamespaceState, soft: SoftState, extra: int = 0) -> int:
    """How many more moves the balancer may start. Drains use up its limit too."""
    limit = namespace.info.policy.balancer.max_in_flight + extra
    return max(0, limit - moves_in_flight(namespace, soft, Cause.BALANCE, Cause.DRAIN))


def is_pace_adaptive(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether urgent moves may speed up. In a deploy, most of their shards would move again."""
    return now >= soft.rollout.settled_at and not has_own_limits(namespace.info.policy.balancer)


def wants_start_reports(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> bool:
    """Whether urgent moves may wait for this executor's starts before its next heartbeat."""
    if soft.balancer.pace is None:
        is_target = not namespace.owned(heartbeat.executor) and namespace.has_owners
    else:
        is_target = heartbeat.executor not in soft.balancer.pace.struggling
    if heartbeat.is_late or not is_target:
        return False
    if soft.exclusions.was_backed_off(heartbeat.executor):
        return False  # too many starts at once may have been the cause
    next_at = heartbeat.received_at + namespace.info.policy.heartbeat_interval_s
    return is_pace_adaptive(namespace, soft, next_at)
