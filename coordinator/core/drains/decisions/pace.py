"""Lets a drain follow the pace of its starts.

A move is in flight until a heartbeat shows its start, so with regular heartbeats alone, a drain
moves `drain_in_flight` shards and then idles. While it has a `MovePace`, its targets report their
starts at once, as they do when a new executor is filled.

Unlike balancing, a drain never raises its limit, which is high from the start. Twice as many starts
at once would exceed the connections of a usual database, and the pace would notice only after they
had failed. A shard whose failure counts against the drain stays in flight until it works. If a
database refuses 24 of 64 starts, the next round thus has the 40 that it can take, and if it
refuses all, the drain waits.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, filterfalse, islice, takewhile
from typing import Final

from coordinator.core.balancing.trackers.pace import MovePace
from coordinator.core.balancing.trackers.state import QUICK_INTERVAL_S
from coordinator.core.commands import Command, StartHandoffs
from coordinator.core.drains.decisions.counted_failures import (
    age_s,
    are_many,
    failures_of,
    severity_against,
    with_marked,
)
from coordinator.core.drains.decisions.failure_marks import MARKED_MIN_S
from coordinator.core.model.drained import ONCE, REPEATED
from coordinator.core.model.policy import EXECUTOR_LIMIT, TOTAL_LIMIT, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.moves.trackers.pending_starts import START_TIMEOUT_S
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.in_flight import is_fixed
from coordinator.core.tracking.soft_state import SoftState

_DEFAULT_LIMIT: Final = Policy().drain_in_flight

EXAMINED_MAX: Final = 5_000
"""Failures that a step reads. In a larger outage, those of the last moves are among the newest."""


def failing_in_flight(namespace: NamespaceState, soft: SoftState, at_ms: int) -> list[str]:
    """List up to `drain_in_flight` shards that drains wait for, as they fail after their move."""
    limit = namespace.info.policy.drain_in_flight
    failing, failed_once = dict[str, None](), defaultdict[int, list[str]](list)
    for key, serial, severity in _failures_since_move(namespace, soft, at_ms):
        if severity == REPEATED:
            failing[key] = None
        elif severity == ONCE:
            failed_once[serial].append(key)
        if len(failing) == limit:
            break
    for serial, keys in failed_once.items():
        if are_many(len(keys), namespace.drains[namespace.drain_targets[serial]].moved):
            failing |= dict.fromkeys(keys)
        # Many failures among the latest moves show a full database, however many moved before.
        latest = [k for k in keys if age_s(namespace.drained[k].moved_ms, at_ms) < MARKED_MIN_S]
        if are_many(len(latest), limit):
            failing |= dict.fromkeys(latest)
    return [*islice(failing, limit)]


def _failures_since_move(
    namespace: NamespaceState, soft: SoftState, at_ms: int
) -> Iterator[tuple[str, int, int]]:
    """Yield recently failed keys, with each drain that moved them and the severity against it."""
    marks, reported = namespace.failure_marks, soft.drained.reported

    def is_recent(since_ms: int) -> bool:
        return age_s(since_ms, at_ms) < START_TIMEOUT_S

    marked = takewhile(lambda key: is_recent(marks[key].since_ms), reversed(marks))
    newest_first = chain(reversed(reported), filterfalse(reported.__contains__, marked))
    for key in islice(newest_first, EXAMINED_MAX):
        record = namespace.drained_record(key)
        if record is None or not is_recent(record.moved_ms):
            continue
        shard = namespace.shards[key]
        if namespace.drains_with_results(shard.executor or ""):
            continue  # its new owner may be the cause, and that one's drain must not wait for it
        unmarked = failures_of(namespace, soft, shard, at_ms) if key in reported else {}
        failures = with_marked(unmarked, marks.get(key))
        for serial in filter(namespace.drain_targets.__contains__, record.moved_by):
            yield key, serial, severity_against(serial, record, failures)


def awaits_reports(namespace: NamespaceState, soft: SoftState, now: float) -> bool:
    """Whether this leader is too new to know which shards fail."""
    if now - soft.began_at >= namespace.info.lease_bound_s:
        return False
    ttl_s = namespace.info.policy.lease_ttl_s
    return any(
        soft.is_unheard(namespace, name, now) and not soft.leases.is_silent(name, ttl_s, now)
        for name in filter(namespace.owned, namespace.executors)
    )


def record_drain_moves(
    namespace: NamespaceState, soft: SoftState, commands: list[Command], now: float, at_ms: int
) -> None:
    """Time the planned moves. There is a pace only while a drain has moves in flight."""
    moves = (move for one in commands if isinstance(one, StartHandoffs) for move in one.moves)
    shards = [namespace.shards[move.key] for move in moves if move.cause is Cause.DRAIN]
    continues = soft.drain_pace is not None and _has_moves_in_flight(namespace, soft)
    if (shards or continues) and not _has_own_limit(namespace, soft):
        pace = soft.drain_pace = soft.drain_pace or MovePace()
        pace.expire(now)
        # A shard that fails before its move says nothing about the pace.
        working = [one.key for one in shards if not failures_of(namespace, soft, one, at_ms)]
        pace.record_moves(working, now)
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
        namespace.info.policy.drain_in_flight < _DEFAULT_LIMIT
        or is_fixed(TOTAL_LIMIT, namespace, soft)
        or is_fixed(EXECUTOR_LIMIT, namespace, soft)
    )
