"""Counts the moves that use up the limits on concurrent handoffs."""

from coordinator.core.model.shard import Cause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


def moves_in_flight(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many moves with these causes count toward the limits: until their start completes."""
    return active_handoffs(namespace, soft, *causes) + soft.starts.count(*causes)


def active_handoffs(namespace: NamespaceState, soft: SoftState, *causes: Cause) -> int:
    """How many handoffs with these causes are open, and do not wait for running work."""
    handoffs = sum(namespace.shards[key].next_cause in causes for key in namespace.in_flight)
    waiting = soft.work.waiting_moves(namespace)
    return handoffs - sum(shard.next_cause in causes for shard in waiting)


def free_handoffs(namespace: NamespaceState, soft: SoftState) -> int:
    """How many more moves the balancer may start. Drains use up its limit too."""
    limit = namespace.info.policy.balancer.max_in_flight
    return max(0, limit - moves_in_flight(namespace, soft, Cause.BALANCE, Cause.DRAIN))
