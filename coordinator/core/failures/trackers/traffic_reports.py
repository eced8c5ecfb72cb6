"""Keeps each worker's last traffic report.

`request_rates`, `broken_links`, `evidence` and `unsaved_changes` each interpret one part of these
reports.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.core.failures.health.verdict import Evidence
from coordinator.core.failures.trackers.broken_links import LinkFailure
from coordinator.core.failures.trackers.evidence import to_evidence, working_since
from coordinator.core.failures.trackers.request_rates import Rates, RateWindow, RecentCounts, Sample
from coordinator.core.failures.trackers.unsaved_changes import UnsavedChanges
from coordinator.core.model.reports import TrafficReport
from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

LATE_S: Final = 1.0
"""A heartbeat this late, or with this much event loop lag, shows that its worker is busy."""


@dataclass(slots=True)
class _Worker:
    incarnation: str
    last: Sample
    window: RateWindow
    timely_since: float
    """All heartbeats after this time were on time."""
    failures: dict[str, LinkFailure] = field(default_factory=dict)
    """By the name of the worker that this one cannot reach."""
    store_works_since: float = inf

    def store_evidence(self) -> Evidence:
        traffic, at = self.last.traffic, self.last.at
        return to_evidence(
            traffic.store_worked_s, traffic.store_failing_s, at, self.store_works_since
        )


class TrafficTracker:
    """One namespace's workers: the executors whose heartbeats have `traffic`."""

    def __init__(self, namespace: NamespaceState) -> None:
        self._workers: dict[str, _Worker] = {}
        self.unsaved: Final = UnsavedChanges(namespace)

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Replace the executor's report."""
        body = heartbeat.body
        name, traffic, at = heartbeat.executor, body.traffic, heartbeat.received_at
        self.unsaved.record(heartbeat)
        if traffic is None:
            self._workers.pop(name, None)
            return
        sample, worker = Sample(at, traffic), self._workers.get(name)
        if worker is None or worker.incarnation != body.incarnation:
            worker = _Worker(body.incarnation, sample, RateWindow(sample), timely_since=at)
            self._workers[name] = worker
        if _is_late(heartbeat, worker.last.at, namespace.info.policy.heartbeat_interval_s):
            worker.timely_since = at
        worker.last = sample
        worker.window.advance(sample)
        worker.store_works_since = working_since(
            traffic.store_worked_s, traffic.store_failing_s, at, worker.store_works_since
        )
        worker.failures = {
            other: _updated_failure(worker.failures.get(other), worker, target, age_s)
            for other, age_s in traffic.unreachable.items()
            if other != name and (target := self._workers.get(other)) is not None
        }

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._workers.pop(executor, None)
        self.unsaved.forget(executor)

    def of(self, executor: str) -> TrafficReport | None:
        """The executor's last report."""
        worker = self._workers.get(executor)
        return None if worker is None else worker.last.traffic

    def reports(self) -> Iterator[tuple[str, TrafficReport]]:
        """Yield each worker's name and last report."""
        return ((name, worker.last.traffic) for name, worker in self._workers.items())

    def rates(self, executor: str) -> Rates | None:
        """The executor's recent rates; None before its second report."""
        worker = self._workers.get(executor)
        return None if worker is None else worker.window.rates(worker.last)

    def recent_counts(self, executor: str) -> RecentCounts:
        """The recent counts of one of the workers in `reports`."""
        worker = self._workers[executor]
        return worker.window.counts(worker.last)

    @property
    def has_failures(self) -> bool:
        """Whether any worker reports its store or another worker, confirmed or not."""
        return any(
            worker.failures or worker.last.traffic.store_failing_s is not None
            for worker in self._workers.values()
        )

    def has_failing_store(self, *, besides: Container[str]) -> bool:
        """Whether any other worker reports that it cannot use its store."""
        return any(
            traffic.store_failing_s is not None and name not in besides
            for name, traffic in self.reports()
        )

    def store_evidence(self, among: Container[str]) -> dict[str, Evidence]:
        """What these workers report about their stores."""
        return {
            name: worker.store_evidence() for name, worker in self._workers.items() if name in among
        }

    def pairs(self, live: Container[str]) -> dict[Pair, bool]:
        """The reported pairs of live workers, and whether each is confirmed."""
        return {
            (name, other): failure.is_confirmed
            for name, worker in self._workers.items()
            if name in live
            for other, failure in worker.failures.items()
            if other in live
        }


def _is_late(heartbeat: Heartbeat, previous_at: float, interval_s: float) -> bool:
    delay_s = heartbeat.received_at - previous_at - interval_s
    lag_s = heartbeat.body.process.event_loop_lag_s if heartbeat.body.process else None
    return max(delay_s, lag_s or 0.0) >= LATE_S


def _updated_failure(
    failure: LinkFailure | None, reporter: _Worker, target: _Worker, age_s: float
) -> LinkFailure:
    """Update a failure with the reporter's newest heartbeat, or start a new one."""
    began_at = reporter.last.at - age_s
    if failure is None or not failure.is_continued_by(began_at, target.incarnation):
        return LinkFailure(reporter.last.at, began_at, target.incarnation)
    failure.extend(
        began_at,
        age_s,
        target_heard_at=target.last.at,
        both_timely_since=max(reporter.timely_since, target.timely_since),
    )
    return failure
