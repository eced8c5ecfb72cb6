"""Keeps each worker's last traffic report.

`request_rates`, `broken_links`, `evidence` and `unsaved_changes` each interpret one part of these
reports.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.failures.health.verdict import Evidence
from coordinator.core.failures.trackers.broken_links import Peer
from coordinator.core.failures.trackers.evidence import to_evidence, working_since
from coordinator.core.failures.trackers.request_rates import Rates, RateWindow, RecentCounts, Sample
from coordinator.core.failures.trackers.unsaved_changes import UnsavedChanges
from coordinator.core.model.reports import TrafficReport
from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


@dataclass(slots=True)
class _Worker:
    peer: Peer
    last: Sample
    window: RateWindow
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
        peer = Peer.after(namespace, heartbeat, None if worker is None else worker.peer)
        if worker is None or worker.peer is not peer:
            worker = self._workers[name] = _Worker(peer, sample, RateWindow(sample))
        worker.last = sample
        worker.window.advance(sample)
        worker.store_works_since = working_since(
            traffic.store_worked_s, traffic.store_failing_s, at, worker.store_works_since
        )
        peer.record_failures(traffic.unreachable, self._peer)

    def _peer(self, executor: str) -> Peer | None:
        worker = self._workers.get(executor)
        return None if worker is None else worker.peer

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
            worker.peer.failures or worker.last.traffic.store_failing_s is not None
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
            for other, failure in worker.peer.failures.items()
            if other in live
        }
