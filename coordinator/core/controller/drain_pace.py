"""Lets a drain follow the pace of its starts.

A move is in flight until a heartbeat shows its start, so with regular heartbeats alone, a drain
moves `drain_in_flight` shards and then idles. While it has a `MovePace`, its targets report their
starts at once, as they do when a new executor is filled.

Unlike balancing, a drain never raises its limit, which is high from the start. Twice as many starts
at once would exceed the connections of a usual database, and the pace would notice only after they
had failed. Instead, each start that fails lowers the limit by one for a while. If a database
refuses 24 of 64 starts, the next round thus has the 40 that it can take.
"""

from typing import Final

from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.model.policy import EXECUTOR_LIMIT, TOTAL_LIMIT, Policy
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.balancer import QUICK_INTERVAL_S
from coordinator.core.tracking.in_flight import is_fixed
from coordinator.core.tracking.pace import MovePace
from coordinator.core.tracking.soft_state import SoftState

_DEFAULT_LIMIT: Final = Policy().drain_in_flight

LIMIT_MIN: Final = 8
"""A drain must go on even if its shards fail for reasons of their own."""


def review_drain_pace(namespace: NamespaceState, soft: SoftState, now: float) -> int:
    """Update the pace, and return how many moves a drain may have in flight."""
    pace, limit = soft.drain_pace, namespace.info.policy.drain_in_flight
    if pace is None or _has_own_limit(namespace, soft):
        return limit
    pace.record_failures(filter(soft.failures.__contains__, soft.starts.keys()), now)
    pace.expire(now)
    return max(LIMIT_MIN, limit - pace.recent_failures)


def record_drain_moves(
    namespace: NamespaceState, soft: SoftState, commands: list[Command], now: float
) -> None:
    """Time the planned moves. There is a pace only while a drain has moves in flight."""
    moves = (move for one in commands if isinstance(one, StartHandoffs) for move in one.moves)
    keys = [move.key for move in moves if move.cause is Cause.DRAIN]
    continues = soft.drain_pace is not None and _has_moves_in_flight(namespace, soft)
    if (keys or continues) and not _has_own_limit(namespace, soft):
        pace = soft.drain_pace = soft.drain_pace or MovePace()
        pace.record_moves([key for key in keys if _works(soft, namespace.shards[key])], now)
    else:
        soft.drain_pace = None


def start_poll_s(namespace: NamespaceState, soft: SoftState) -> float:
    """How often to look for confirmed starts, which do not wake the leader."""
    usual_s = namespace.info.policy.heartbeat_interval_s / 8
    is_quick = soft.drain_pace is not None and soft.drain_pace.extra > 0
    return min(usual_s, QUICK_INTERVAL_S) if is_quick else usual_s


def _has_moves_in_flight(namespace: NamespaceState, soft: SoftState) -> bool:
    causes = (namespace.shards[key].next_cause for key in namespace.in_flight)
    return Cause.DRAIN in causes or soft.starts.count(Cause.DRAIN) > 0


def _has_own_limit(namespace: NamespaceState, soft: SoftState) -> bool:
    """A user who limits moves may have tasks that look started while they load a database."""
    return (
        namespace.info.policy.drain_in_flight != _DEFAULT_LIMIT
        or is_fixed(TOTAL_LIMIT, namespace, soft)
        or is_fixed(EXECUTOR_LIMIT, namespace, soft)
    )


def _works(soft: SoftState, shard: Shard) -> bool:
    """A shard that fails before its move says nothing about the pace."""
    owner = shard.executor or ""
    failing = (soft.failures, soft.tasks.of_executor(owner), soft.tasks.scheduled.get(owner, ()))
    return not any(shard.key in keys for keys in failing)
