"""Maintains each executor's total load and shard count incrementally.

A report invalidates its executor's totals. Between reports, each ownership change adjusts them. A
shard in a handoff counts toward its target.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import filterfalse
from math import fsum
from typing import NamedTuple

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.loads.tracker import ExecutorLoads, LoadTracker


class Totals(NamedTuple):
    """One executor's load and shard count once the current handoffs complete."""

    load: float
    """The load of the measured shards."""
    shards: int
    unmeasured: int


@dataclass(slots=True, weakref_slot=True, eq=False)
class ExecutorTotals:
    """A cache of per-executor totals that observes the namespace for changes."""

    loads: LoadTracker
    steady: Mapping[str, int]
    """A live view of `ExecutorReports.steady`."""
    _namespace: NamespaceState | None = None
    _executors: Mapping[str, object] | None = None
    """The keys of the three dicts below, in order."""
    _loads: dict[str, float] = field(default_factory=dict)
    _counts: dict[str, int] = field(default_factory=dict)
    _unmeasured: dict[str, int] = field(default_factory=dict)
    _known: set[str] = field(default_factory=set)
    """The executors that were counted since their last report."""

    def of_all(
        self, namespace: NamespaceState, executors: Mapping[str, object], leaving: Mapping[str, int]
    ) -> tuple[dict[str, float], dict[str, int], dict[str, int]]:
        """Return copies of the loads, shard counts and unmeasured counts by executor.

        `executors` must be a new object whenever membership changes. `leaving` is from
        `moving_out`.
        """
        self._follow(namespace)
        for executor in filterfalse(self._known.__contains__, executors):
            self._count(namespace, executor, leaving)
        if executors is not self._executors or len(self._loads) != len(executors):
            self._executors, self._known = executors, {*executors}
            self._loads = {name: self._loads[name] for name in executors}
            self._counts = {name: self._counts[name] for name in executors}
            self._unmeasured = {name: self._unmeasured[name] for name in executors}
        return self._loads.copy(), self._counts.copy(), self._unmeasured.copy()

    def recount(self, namespace: NamespaceState, executor: str) -> None:
        """Recount an executor after a report that does not cover all of its shards.

        Recounting all executors on demand would take 0.1 s at a million shards. While handoffs
        are open, the recount is still deferred.
        """
        if not namespace.in_flight and self.complete_report(namespace, executor, {}) is None:
            self._follow(namespace)
            self._count(namespace, executor, {})

    def of(self, namespace: NamespaceState, executor: str) -> Totals:
        """The totals of one registered executor."""
        self._follow(namespace)
        self._count(namespace, executor, moving_out(namespace))
        return Totals(self._loads[executor], self._counts[executor], self._unmeasured[executor])

    def _follow(self, namespace: NamespaceState) -> None:
        """Invalidate the totals that newer reports have outdated."""
        changed = self.loads.take_changed()
        if changed is None or self._namespace is not namespace:
            self._namespace = namespace
            self._known.clear()
            namespace.add_observer(self)
        self._known.difference_update(changed or ())

    def before_change(self, key: str, before: Shard | None, after: Shard | None) -> None:
        """Adjust the totals for a shard change. None stands for a shard that does not exist."""
        source = "" if before is None else before.marks.target or before.executor or ""
        target = "" if after is None else after.marks.target or after.executor or ""
        if source == target:
            return
        load = self.loads.smoothed(key)
        for executor, by in ((source, -1), (target, 1)):
            if executor not in self._known:
                continue
            self._counts[executor] += by
            if load is None:
                self._unmeasured[executor] += by
            elif self._counts[executor] == self._unmeasured[executor]:
                self._loads[executor] = 0.0  # subtracting would leave a rounding error
            else:
                # The load may have changed since it was added. The next report corrects that.
                self._loads[executor] = max(0.0, self._loads[executor] + by * load)

    def complete_report(
        self, namespace: NamespaceState, executor: str, leaving: Mapping[str, int]
    ) -> ExecutorLoads | None:
        """The loads of the last report, if it lists exactly what the executor will hold."""
        report = self._kept(namespace, executor, leaving)
        is_all = report is not None and len(report.keys) == len(namespace.owned(executor))
        return report if is_all and not namespace.incoming(executor) else None

    def _kept(
        self, namespace: NamespaceState, executor: str, leaving: Mapping[str, int]
    ) -> ExecutorLoads | None:
        """The loads of the last report, if the executor keeps every shard in it."""
        is_steady = self.steady.get(executor) == namespace.assignments_revision(executor)
        return self.loads.last_report(executor) if is_steady and executor not in leaving else None

    def _count(self, namespace: NamespaceState, executor: str, leaving: Mapping[str, int]) -> None:
        if executor not in self._known:
            self._known.add(executor)
            totals = self._compute(namespace, executor, leaving)
            self._loads[executor], self._counts[executor], self._unmeasured[executor] = totals

    def _compute(
        self, namespace: NamespaceState, executor: str, leaving: Mapping[str, int]
    ) -> Totals:
        """Compute the totals, looking up only shards that the last report does not cover."""
        report = self.complete_report(namespace, executor, leaving)
        if report is not None:
            return Totals(report.total, len(report.keys), 0)
        keys = held_keys(namespace, executor, leaving)
        kept = self._kept(namespace, executor, leaving)
        unreported = keys if kept is None else [*filterfalse(set(kept.keys).__contains__, keys)]
        measured = [load for load in self.loads.loads_of(unreported) if load is not None]
        load = fsum(measured) + (0.0 if kept is None else kept.total)
        return Totals(load, len(keys), len(unreported) - len(measured))


def moving_out(namespace: NamespaceState) -> dict[str, int]:
    """The number of outgoing handoffs of each executor that has any."""
    leaving: dict[str, int] = {}
    for key in namespace.in_flight:
        owner = namespace.shards[key].executor or ""
        leaving[owner] = leaving.get(owner, 0) + 1
    return leaving


def held_keys(namespace: NamespaceState, executor: str, leaving: Mapping[str, int]) -> list[str]:
    """The shards that an executor will hold once the current handoffs complete."""
    incoming = namespace.incoming(executor)
    if executor not in leaving:
        return [*namespace.owned(executor), *incoming]
    shards = namespace.shards
    return [
        *(key for key in namespace.owned(executor) if shards[key].target is None),
        *incoming,
    ]
