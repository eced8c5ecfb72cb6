"""Collects the input of a balancing pass: every shard, its load, and what keeps it in place.

Collection runs in slices while the state changes. The last slice rereads each executor whose
assignments changed, so that every shard appears exactly once.

A failed shard that is only being tried is left out. It visits one executor after another, and each
of them would otherwise give a healthy shard away to make up for it.
"""

from array import array
from collections.abc import Collection
from dataclasses import dataclass, replace
from itertools import chain, filterfalse
from math import fsum
from typing import Final

from coordinator.core.balancing.decisions.obstacles import find_bans, held_shards
from coordinator.core.failures.health.retries import FailedShard
from coordinator.core.placement.backoffs import backed_off, open_names
from coordinator.core.placement.fleet_summary import is_by_count
from coordinator.core.planner import (
    Holdings,
    Incremental,
    PlanExecutor,
    ShardHold,
    ShardLoads,
    run_to_completion,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import frozen_limits
from coordinator.core.tracking.loads.totals import held_keys, moving_out
from coordinator.core.tracking.reports import REPORT_INTERVALS
from coordinator.core.tracking.roster import to_plan_executor
from coordinator.core.tracking.soft_state import SoftState

STALE_AFTER_INTERVALS: Final = REPORT_INTERVALS + 2
"""A load not reported for this many heartbeat intervals is stale."""

_SHARD_WORK: Final = 2
"""Work units per shard: one lookup for its load and one for its age."""

_EXECUTOR_WORK: Final = 20
"""Work units per executor."""

_BATCH_SHARDS: Final = 2_000
"""Shards read between yields, in about 0.5 ms."""


_TUPLE_KEYS_MAX: Final = 256
"""The most keys kept in a tuple. Garbage collection runs about once per 170 executors read, and
scans their tuples in 3 ms."""


@dataclass(frozen=True, slots=True)
class PlannerInput:
    """The namespace as one pass sees it."""

    executors: tuple[PlanExecutor, ...]
    holdings: Holdings
    stale_ratio: float
    """The fraction of assigned shards without a recent load."""
    is_by_count: bool = False
    """The balancer ignores loads: by policy, or because there are none."""
    tried: Collection[str] = ()
    """The failed shards that `holdings` leaves out."""

    @property
    def loads(self) -> dict[str, float]:
        """Each executor's total."""
        return {name: held.total for name, held in self.holdings.by_executor.items()}

    def weighted(self) -> PlannerInput:
        """The input to plan on: when balancing by count, every shard weighs 1."""
        if not self.is_by_count:
            return self
        by_executor = {
            name: ShardLoads(
                held.keys, array("d", (1.0,)) * (n := len(held.keys)), float(n), min(n, 1.0)
            )
            for name, held in self.holdings.by_executor.items()
        }
        return replace(self, holdings=replace(self.holdings, by_executor=by_executor))


def build_planner_input(
    namespace: NamespaceState, soft: SoftState, now: float
) -> Incremental[PlannerInput]:
    """Collect the input in slices."""
    builder = _InputBuilder(namespace, soft, now)
    if soft.failures:
        yield from builder.add_failures()
    for executor in sorted(namespace.executors):
        yield from builder.add(executor)
    return builder.finish()


def with_tried_shards(
    namespace: NamespaceState, soft: SoftState, snapshot: PlannerInput
) -> Incremental[PlannerInput]:
    """Add the shards that a pass leaves out, for a report of what the executors hold."""
    if not snapshot.tried:
        return snapshot
    by_executor, mean = dict(snapshot.holdings.by_executor), soft.loads.mean()
    added: dict[str, dict[str, float]] = {}
    for key in snapshot.tried:
        shard = namespace.shards.get(key)
        if shard is not None and (executor := shard.target or shard.executor) in by_executor:
            added.setdefault(executor, {})[key] = soft.load_of(shard, mean)
        yield _SHARD_WORK
    for executor, loads in added.items():
        held = by_executor[executor]
        by_executor[executor] = ShardLoads.of([*held.keys, *loads], [*held.loads, *loads.values()])
        yield len(held.keys) + len(loads)
    return replace(snapshot, holdings=replace(snapshot.holdings, by_executor=by_executor), tried=())


class _InputBuilder:
    """Builds a `PlannerInput` one executor at a time."""

    def __init__(self, namespace: NamespaceState, soft: SoftState, now: float) -> None:
        self._namespace = namespace
        self._soft = soft
        self._now = now
        self._mean: float | None = None
        self._oldest = now - STALE_AFTER_INTERVALS * namespace.info.policy.heartbeat_interval_s
        self._executors: dict[str, PlanExecutor] = {}
        self._shard_loads: dict[str, ShardLoads] = {}
        self._unmeasured: dict[str, tuple[str, ...]] = {}
        self._fresh: dict[str, int] = {}
        self._backed_off = {*backed_off(namespace, soft, now), *soft.job_failures.under_test(now)}
        self._starting = soft.starts.by_executor()
        self._waiting = soft.work.waiting_by_executor(namespace)
        self._revisions: dict[str, int] = {}
        self._leaving = (namespace.revision, moving_out(namespace))
        self._tried: set[str] = set()
        self._bans: dict[str, frozenset[str]] = {}

    def add_failures(self) -> Incremental[None]:
        """Read the shards that have failed recently."""
        soft = self._soft
        available = open_names(self._namespace, soft, self._now) - self._backed_off
        for failures in soft.failures.in_slices():
            for key, known in failures:
                if self._is_only_tried(known):
                    self._tried.add(key)
                elif bans := find_bans(soft, key, available):
                    self._bans[key] = bans
            yield _SHARD_WORK * len(failures)

    def _is_only_tried(self, known: FailedShard) -> bool:
        first = known.first_executor
        is_at_fault = first in self._backed_off or first not in self._namespace.executors
        return known.is_only_tried(is_first_executor_at_fault=is_at_fault)

    def add(self, executor: str) -> Incremental[None]:
        """Read one executor and its shards."""
        namespace = self._namespace
        if executor not in namespace.executors:
            return
        self._revisions[executor] = namespace.assignments_revision(executor)
        if self._leaving[0] != namespace.revision:
            self._leaving = (namespace.revision, moving_out(namespace))
            self._waiting = self._soft.work.waiting_by_executor(namespace)
        report = self._soft.totals.complete_report(namespace, executor, self._leaving[1])
        if report is not None and (not self._tried or self._tried.isdisjoint(report.keys)):
            self._unmeasured[executor] = ()
            self._shard_loads[executor] = ShardLoads.of(report.keys, report.means)
            self._fresh[executor] = (
                len(report.keys)
                if report.measured_at >= self._oldest
                else self._soft.loads.count_fresh(report.keys, self._oldest)
            )
            yield len(report.keys) // 2
        else:
            yield from self._look_up_shards(executor)
        record, leaving = namespace.executors.get(executor), self._leaving[1].get(executor, 0)
        if record is not None:
            ttl_s = namespace.info.policy.lease_ttl_s
            is_silent = self._soft.leases.is_silent(executor, ttl_s, self._now)
            self._executors[executor] = to_plan_executor(
                namespace,
                record,
                leaving + self._starting[executor] - self._waiting[executor],
                is_silent=is_silent,
                is_backed_off=executor in self._backed_off,
            )
            yield _EXECUTOR_WORK

    def _look_up_shards(self, executor: str) -> Incremental[None]:
        """Look up each shard's load, when the last report cannot be used as a whole."""
        keys = held_keys(self._namespace, executor, self._leaving[1])
        if self._tried:
            keys = [*filterfalse(self._tried.__contains__, keys)]
        if executor in self._shard_loads and keys == [*self._shard_loads[executor].keys]:
            return  # the retries of failing shards change every executor before `finish`
        result: list[float] = []
        unmeasured: list[str] = []
        fresh = 0
        for start in range(0, len(keys), _BATCH_SHARDS):
            batch = keys[start : start + _BATCH_SHARDS]
            known = self._soft.loads.look_up(batch, self._oldest)
            loads, fresh_count = self._estimate(batch, unmeasured) if known is None else known
            result += loads
            fresh += fresh_count
            yield _SHARD_WORK * len(batch)
        self._unmeasured[executor] = tuple(unmeasured)
        # An array is freed at once. A list of a million floats takes 30 ms.
        self._shard_loads[executor] = ShardLoads(
            _kept(keys), array("d", result), fsum(result), max(result, default=0.0)
        )
        self._fresh[executor] = fresh

    def _estimate(self, keys: list[str], unmeasured: list[str]) -> tuple[list[float], int]:
        """Like `LoadTracker.look_up`, but use the mean for unmeasured shards and list them."""
        tracker = self._soft.loads
        loads = tracker.loads_of(keys)
        unmeasured += (key for key, load in zip(keys, loads, strict=True) if load is None)
        if self._mean is None:
            self._mean = tracker.mean()
        mean = self._mean
        known = [mean if load is None else load for load in loads]
        return known, tracker.count_fresh(keys, self._oldest)

    def finish(self) -> PlannerInput:
        """Reread the executors that changed, and return the result."""
        namespace, soft = self._namespace, self._soft
        present = sorted(namespace.executors)
        for executor in present:
            if self._revisions.get(executor) != namespace.assignments_revision(executor):
                run_to_completion(self.add(executor))
        executors = tuple(self._executors[name] for name in present)
        held = sum(len(self._shard_loads[name].keys) for name in present)
        fresh = sum(self._fresh[name] for name in present)
        has_load = any(self._shard_loads[name].total for name in present)
        by_count = is_by_count(namespace.info.policy, has_load=has_load)
        unmeasured = () if by_count else chain(*map(self._unmeasured.__getitem__, present))
        holds: dict[str, ShardHold] = {}
        for hold, keys in held_shards(namespace, soft, unmeasured, self._now):
            holds.update(dict.fromkeys(keys, hold))
        holdings = Holdings(
            by_executor={name: self._shard_loads[name] for name in present},
            holds=holds,
            bans={**soft.key_lists.bans(), **self._bans},
            limits=frozen_limits(namespace),
            connected=frozenset().union(*soft.reports.connected.values()),
            unused=soft.reports.unused.copy(),
            unlisted=soft.key_lists.bans(),
        )
        stale_ratio = 1.0 - fresh / held if held and not by_count else 0.0
        return PlannerInput(executors, holdings, stale_ratio, by_count, self._tried)


def _kept(keys: list[str]) -> Collection[str]:
    """Store keys so that garbage collection stays cheap.

    The collector skips a dict of strings, but a dict is slower to build than a tuple.
    """
    return dict.fromkeys(keys) if len(keys) > _TUPLE_KEYS_MAX else tuple(keys)
