"""Counts the moves that use up the limits on concurrent handoffs."""

from collections import Counter

from coordinator.core.model.policy import EXECUTOR_LIMIT, TOTAL_LIMIT
from coordinator.core.model.shard import Cause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.soft_state import SoftState


def moves_in_flight(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many moves with these causes count toward the limits: until their start completes."""
    return active_handoffs(namespace, soft, *causes) + soft.starts.count(*causes)


def active_handoffs(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many handoffs with these causes are open, and do not wait for running work."""
    handoffs = sum(namespace.shards[key].next_cause in causes for key in namespace.in_flight)
    waiting = soft.work.waiting_moves(namespace)
    return handoffs - sum(shard.next_cause in causes for shard in waiting)


def is_fixed(limit: str, namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether the user has set this limit, so that the pace does not raise it."""
    in_policy = namespace.info.policy.balancer.fixed_limit_names
    return limit in in_policy or limit in soft.balancer.configured_limits


def recent_moves(
    limit: str, namespace: NamespaceState, soft: SoftState, now: float
) -> Counter[str]:
    """By target, the moves of the last heartbeat interval, if they count toward this limit.

    A task can look started while it still loads its state. Early reports of such starts must not
    let more of them through a fixed limit than regular heartbeats would.
    """
    pace = soft.balancer.pace
    return pace.recent_targets(now) if pace and is_fixed(limit, namespace, soft) else Counter()


def has_balancing_moves(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether earlier balancing moves may limit a plan."""
    recent = (recent_moves(limit, namespace, soft, now) for limit in (TOTAL_LIMIT, EXECUTOR_LIMIT))
    return moves_in_flight(namespace, soft, Cause.BALANCE) > 0 or any(recent)


def free_handoffs(namespace: NamespaceState, soft: SoftState, extra: int, now: float) -> int:
    """How many more moves the balancer may start. Drains use up its limit too."""
    limit = namespace.info.policy.balancer.max_in_flight
    if not is_fixed(TOTAL_LIMIT, namespace, soft):
        limit += extra
    in_flight = moves_in_flight(namespace, soft, Cause.BALANCE, Cause.DRAIN)
    used = max(in_flight, recent_moves(TOTAL_LIMIT, namespace, soft, now).total())
    return soft.balancer.failed_moves.allowed(max(0, limit - used))


def is_pace_adaptive(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether urgent moves may speed up. In a deploy, most of their shards would move again."""
    are_fixed = is_fixed(TOTAL_LIMIT, namespace, soft) and is_fixed(EXECUTOR_LIMIT, namespace, soft)
    return now >= soft.rollout.settled_at and not are_fixed


def wants_start_reports(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> bool:
    """Whether further moves may wait for this executor's starts before its next heartbeat."""
    name, drain = heartbeat.executor, soft.drain_pace
    if soft.balancer.pace is None:
        for_balance = not namespace.owned(name) and namespace.has_owners
    else:
        for_balance = name not in soft.balancer.pace.struggling
    for_drain = drain is not None and name not in drain.struggling
    if heartbeat.is_late or not (for_balance or for_drain):
        return False
    if soft.exclusions.was_backed_off(name):
        return False  # too many starts at once may have been the cause
    next_at = heartbeat.received_at + namespace.info.policy.heartbeat_interval_s
    return for_drain or is_pace_adaptive(namespace, soft, next_at)
