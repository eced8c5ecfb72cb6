"""Collects what fails and what works on each executor, in one form for starts and tasks.

Counting every failure would mislead the verdict, so these rules apply:

- A shard that has failed where others work is no evidence about executors.
- Only starts after the failures show that starts work, because running shards prove nothing.
- Only executors that report `failing` show that tasks work.
- A long run may be work, or a wait for a timeout. Unless the executor knows which, it counts only
  against an executor whose peers have no such failures.
- A tenant that runs no block after a failed one is evidence only until it has outlasted that
  attempt.
"""

from collections import Counter
from math import inf
from typing import NamedTuple

from coordinator.core.failures.health.retries import Standing
from coordinator.core.failures.health.verdict import Evidence, Signal
from coordinator.core.failures.trackers.tasks import can_give_up
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


class FleetEvidence(NamedTuple):
    """What is known about one signal in a namespace."""

    by_executor: dict[str, Evidence]
    failing_anywhere: int = 0
    """Further failing shards, which are no evidence against a particular executor."""


def collect_evidence(
    namespace: NamespaceState, soft: SoftState, starts: FleetEvidence | None, now: float
) -> dict[Signal, FleetEvidence]:
    """The evidence for each signal that has failures."""
    found = {} if starts is None else {Signal.START: starts}
    if (soft.tasks.executors or soft.tasks.stop_orders) and can_give_up(namespace):
        for signal in (Signal.TASK, Signal.INTERRUPTION):
            found[signal] = _of_tasks(namespace, soft, signal, now)
    return found


def evidence_of_starts(
    namespace: NamespaceState, soft: SoftState
) -> Incremental[FleetEvidence | None]:
    """Count the failed starts of each executor. None if no shard has failed."""
    if not soft.failures:
        return None
    failing: Counter[str] = Counter()
    failing_anywhere = 0
    for failures in soft.failures.in_slices():
        for _, known in failures:
            if known.is_task_given_up or known.standing is Standing.PARKED:
                continue
            if known.failed_everywhere:
                if known.works_since == inf:  # it has not run since
                    failing_anywhere += 1
                continue
            for executor, epoch in known.executors.items():
                if epoch > soft.unstarted.started_epoch(executor):  # no later start has worked
                    failing[executor] += 1
        yield len(failures)
    # Shards that started before the failures do not show that starts still work.
    starts_work = not soft.failures.unexplained()
    by_executor = {}
    for name in namespace.executors:
        working = len(namespace.owned(name)) if starts_work and not failing[name] else 0
        by_executor[name] = Evidence(failing[name], working)
    return FleetEvidence(by_executor, failing_anywhere)


def _of_tasks(
    namespace: NamespaceState, soft: SoftState, signal: Signal, now: float
) -> FleetEvidence:
    """An executor reports a failure at once, so each heartbeat confirms its last report."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    by_executor = {
        name: by_signal[signal]._replace(worked_at=soft.heard_at(name))
        for name, by_signal in soft.tasks.evidence.items()
        if name not in silent
    }
    given_up = (known for known in soft.failures.values() if known.is_task_given_up)
    suspects = sum(1 for known in given_up if known.standing is Standing.SUSPECT)
    return FleetEvidence(by_executor, suspects)
