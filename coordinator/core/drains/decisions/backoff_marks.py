"""Replicates which executors are backed off, for as long as a drain is in effect.

A strict drain fails while another executor is backed off. A new leader knows of no backoff until it
has given that executor shards, and they have failed again. Without the marks, a rolling maintenance
would go on to the next host in that time. They have no effect on where shards go.
"""

from itertools import islice
from math import ceil
from typing import Final

from coordinator.core.commands import Command, MarkBackoffs
from coordinator.core.drains.decisions.counted_failures import age_s
from coordinator.core.failures.health.retries import PROOF_S
from coordinator.core.model.drained import BackoffMark
from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import (
    PROBE_WINDOW_PROOFS,
    backed_off,
    passes_probe,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

_WRITE_INTERVAL_S: Final = 1.0

_EXAMINED_MAX: Final = 20
"""The shards of a marked executor that are read for one that works."""


def known_backoffs(namespace: NamespaceState, soft: SoftState | None, now: float) -> list[str]:
    """Name the executors that are backed off or still marked, unless they are out of service."""
    marked = (mark.executor for mark in namespace.info.backoff_marks)
    names = {name for name in marked if _is_in_service(namespace, name)}
    return sorted(names if soft is None else names.union(backed_off(namespace, soft, now)))


def plan_backoff_marks(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Mark the executors that are backed off, and keep the marks that this leader cannot judge."""
    stored = namespace.info.backoff_marks
    if not (namespace.drain_targets or stored):
        return []
    marks = {
        mark.executor: mark
        for mark in stored
        if now - soft.began_at < PROBE_WINDOW_PROOFS * mark.proof_s
        and _is_in_service(namespace, mark.executor)
        and not _has_recovered(namespace, soft, mark, at_ms)
    }
    for name in backed_off(namespace, soft, now):
        if rows := soft.exclusions.backoffs(name):
            marks[name] = BackoffMark(name, ceil(rows[0].proof_s), rows[0].job)
        else:  # it is only suspected so far
            marks.setdefault(name, BackoffMark(name, ceil(PROOF_S), None))
    wanted = tuple(sorted(marks.values()))
    if wanted == stored or now < soft.drained.next_backoffs_at:
        return []
    soft.drained.next_backoffs_at = now + _WRITE_INTERVAL_S
    return [MarkBackoffs(namespace=namespace.info.name, marks=wanted, at_ms=at_ms)]


def _is_in_service(namespace: NamespaceState, name: str) -> bool:
    return name in namespace.executors and namespace.is_eligible(namespace.executors[name])


def _has_recovered(
    namespace: NamespaceState, soft: SoftState, mark: BackoffMark, at_ms: int
) -> bool:
    keys = islice(namespace.owned(mark.executor), _EXAMINED_MAX)
    return any(
        _without_failure_s(soft, shard, at_ms) >= mark.proof_s
        and passes_probe(soft, shard, mark.job)
        for shard in namespace.shards.get_all(keys)
    )


def _without_failure_s(soft: SoftState, shard: Shard, at_ms: int) -> float:
    """How long the shard's task has run since it arrived, or last failed."""
    if (series := soft.tasks.of_shard(shard)) is None:
        return age_s(shard.since_ms, at_ms)
    return soft.heard_at(shard.executor or "") - series.last_at
