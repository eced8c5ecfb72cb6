"""Tracks the requests that workers report, and which cannot reach each other or their store.

A worker reports every other one that does not respond, also if that one is busy, frozen or dead. A
report is confirmed only once both have sent timely heartbeats while the failure lasted.
"""

from collections import Counter
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from coordinator.core.health.verdict import Evidence
from coordinator.core.model.reports import TrafficReport
from coordinator.core.planner.cover import Pair
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

RESPONSE_S: Final = 2.0
"""The time that a running worker gets to respond to another, which probes it every second."""

LATE_S: Final = 1.0
"""A heartbeat this late, or with this much event loop lag, shows that its worker is busy."""

STORE_GRACE_S: Final = 15.0
"""How long a worker's store must fail while another's works. Workers notice the start and the end
of a database outage some seconds apart."""

RATE_WINDOW_S: Final = 10.0
"""Rates cover at least this period, and less than twice as much."""


class Rates(NamedTuple):
    """A worker's recent requests per second."""

    local: float
    forwarded: float
    errors: float


class RecentCounts(NamedTuple):
    """A worker's keyed requests, and its errors by cause, in the period that its rates cover."""

    requests: int
    errors: Counter[str]


class _Sample(NamedTuple):
    at: float
    traffic: TrafficReport


@dataclass(slots=True)
class _Failure:
    """An uninterrupted period in which one worker got no response from another."""

    reported_at: float
    began_at: float
    """The earliest estimate. A delayed heartbeat gives a later one."""
    incarnation: str
    """The target's."""
    running_at: float | None = None
    """The time of one of the target's heartbeats after `reported_at`."""
    is_confirmed: bool = False


@dataclass(slots=True)
class _Worker:
    incarnation: str
    last: _Sample
    window: tuple[_Sample, _Sample]
    """Where the rates start, and where they will start next."""
    timely_since: float
    """All heartbeats after this time were on time."""
    failures: dict[str, _Failure] = field(default_factory=dict)
    store_works_since: float = inf
    """All heartbeats from this time on reported a working store. Infinite if the last did not."""


def round_scale(namespace: NamespaceState) -> float:
    """The time in which every worker probes the others and reports, in `RESPONSE_S`."""
    return max(namespace.info.policy.heartbeat_interval_s / RESPONSE_S, 1.0)


class BrokenPairs:
    """The confirmed pairs of workers that cannot reach each other."""

    def __init__(self) -> None:
        self.pairs: frozenset[Pair] = frozenset()
        self.targets: dict[str, list[str]] = {}
        """By worker, those that it cannot reach."""
        self.reporters: dict[str, list[str]] = {}
        """By worker, those that cannot reach it."""
        self.grown_at = -inf
        """When a pair was last added."""
        self.waiting_since: float | None = None
        """Since when more workers should be cut off, while the pairs have not settled."""
        self.is_too_wide = False
        """Whether too many workers would have to be cut off."""
        self.next_at = -inf

    def record(self, pairs: frozenset[Pair], now: float) -> None:
        """Replace the pairs."""
        if pairs == self.pairs:
            return
        if not pairs <= self.pairs:
            self.grown_at = now
        self.pairs, self.targets, self.reporters = pairs, {}, {}
        for reporter, target in pairs:
            self.targets.setdefault(reporter, []).append(target)
            self.reporters.setdefault(target, []).append(reporter)


class TrafficTracker:
    """One namespace's workers: the executors whose heartbeats have `traffic`."""

    def __init__(self) -> None:
        self._workers: dict[str, _Worker] = {}

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Replace the executor's report."""
        name, traffic, at = heartbeat.executor, heartbeat.traffic, heartbeat.received_at
        if traffic is None:
            self._workers.pop(name, None)
            return
        sample, worker = _Sample(at, traffic), self._workers.get(name)
        if worker is None or worker.incarnation != heartbeat.incarnation:
            worker = _Worker(heartbeat.incarnation, sample, (sample, sample), timely_since=at)
            self._workers[name] = worker
        delay_s = at - worker.last.at - namespace.info.policy.heartbeat_interval_s
        lag_s = heartbeat.process.event_loop_lag_s if heartbeat.process else None
        if max(delay_s, lag_s or 0.0) >= LATE_S:
            worker.timely_since = at
        if at - worker.window[1].at >= RATE_WINDOW_S:
            worker.window = (worker.window[1], sample)
        worker.last = sample
        if traffic.store_worked_s is None or traffic.store_failing_s is not None:
            worker.store_works_since = inf
        else:
            worker.store_works_since = min(worker.store_works_since, at)
        worker.failures = {
            other: _continued(worker.failures.get(other), worker, target, age_s)
            for other, age_s in traffic.unreachable.items()
            if other != name and (target := self._workers.get(other)) is not None
        }

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._workers.pop(executor, None)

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
        if worker is None or worker.last.at <= worker.window[0].at:
            return None
        (since, old), (until, new) = worker.window[0], worker.last
        errors = sum(new.errors.values()) - sum(old.errors.values())
        counts = (new.local - old.local, new.forwarded - old.forwarded, errors)
        return Rates(*(max(0, count) / (until - since) for count in counts))

    def recent_counts(self, executor: str) -> RecentCounts:
        """The recent counts of one of the workers in `reports`."""
        worker = self._workers[executor]
        old, new = worker.window[0].traffic, worker.last.traffic
        requests = new.local + new.forwarded - old.local - old.forwarded
        return RecentCounts(max(0, requests), Counter(new.errors) - Counter(old.errors))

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
        return {name: _store_evidence(w) for name, w in self._workers.items() if name in among}

    def pairs(self, live: Container[str]) -> dict[Pair, bool]:
        """The reported pairs of live workers, and whether each is confirmed."""
        return {
            (name, other): failure.is_confirmed
            for name, worker in self._workers.items()
            if name in live
            for other, failure in worker.failures.items()
            if other in live
        }


def _store_evidence(worker: _Worker) -> Evidence:
    at, traffic = worker.last
    worked_s = traffic.store_worked_s
    if traffic.store_failing_s is not None:
        return Evidence(
            failing=1,
            failing_since=at - traffic.store_failing_s,
            failed_at=at,
            grace_s=STORE_GRACE_S,
            has_worked=worked_s is not None,
        )
    if worked_s is None:
        return Evidence()
    # An idle worker may not have noticed an outage, so only its successful calls count.
    return Evidence(working=1, works_since=worker.store_works_since, worked_at=at - worked_s)


def _continued(
    failure: _Failure | None, reporter: _Worker, target: _Worker, age_s: float
) -> _Failure:
    """Update a failure with the reporter's newest heartbeat, or start a new one."""
    at = reporter.last.at
    began_at = at - age_s
    if (
        failure is None
        or began_at > failure.reported_at
        or failure.incarnation != target.incarnation
    ):
        return _Failure(at, began_at, target.incarnation)
    failure.began_at = min(failure.began_at, began_at)
    running_at, heard_at = failure.running_at, target.last.at
    if running_at is None or running_at < max(reporter.timely_since, target.timely_since):
        failure.running_at = heard_at if heard_at > failure.reported_at else None
    elif heard_at > running_at and failure.began_at + age_s >= running_at + RESPONSE_S:
        failure.is_confirmed = True
    return failure
