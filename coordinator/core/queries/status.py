"""Reports the loads and balance of executors, shards and namespaces."""

from array import array
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.balancing.decisions.decide import decide, read_facts
from coordinator.core.balancing.decisions.planner_input import (
    build_planner_input,
    with_tried_shards,
)
from coordinator.core.balancing.trackers.state import BalancePass, Facts
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.placement.fleet_summary import build_fleet, load_distribution
from coordinator.core.placement.owned_loads import owned_loads
from coordinator.core.planner import (
    FleetStats,
    HashBaseline,
    ImbalanceBound,
    Incremental,
    ShardLoads,
    hash_baseline_incrementally,
)
from coordinator.core.planner.pools import pooled_bound
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacity, is_saturated
from coordinator.core.tracking.soft_state import SoftState

HASHED_MAX: Final = 20_000
"""The most shards hashed for one request. Larger namespaces use the leader's last baseline."""


@dataclass(frozen=True, slots=True)
class ExecutorStats:
    """One executor as the leader sees it now."""

    load: float
    """Smoothed load, in the unit of capacity. A shard in a handoff counts toward its target."""
    owned_load: float
    """Likewise, but such a shard counts toward its owner."""
    recent_load: float | None
    shard_count: int
    """Owned shards, including those being handed off."""
    incoming_count: int
    heartbeat_age_s: float | None
    process: ProcessSignals | None
    has_capacity: bool
    is_silent: bool
    backoff: Fault | None


@dataclass(frozen=True, slots=True)
class ShardStats:
    """One shard as the leader sees it now."""

    load: float | None
    """Smoothed load, or None if the shard was never measured."""
    measured_s: float
    cooldown_left_s: float


@dataclass(frozen=True, slots=True)
class BalanceStatus:
    """A namespace's current balance, its best possible balance, and its last pass."""

    figures: FleetStats
    bound: ImbalanceBound
    hashed: HashBaseline | None
    """The balance under static hashing. None for a large namespace until it is first measured."""
    loads: dict[str, float]
    """Smoothed load by executor."""
    counts: dict[str, int]
    """The numbers of the shards that make up `loads`."""
    capacities: dict[str, float]
    skipped: str
    """Why balancing is skipped now; empty if it is not."""
    facts: Facts
    last_pass: BalancePass | None
    in_flight: int
    moves_total: dict[str, int]
    unmeasured: int
    saturated: tuple[str, ...]
    """Executors that have more work than their reported load shows."""
    is_by_count: bool


def all_executor_stats(
    namespace: NamespaceState, soft: SoftState, now: float
) -> dict[str, ExecutorStats]:
    """The statistics of every executor, by ID."""
    fleet = build_fleet(namespace, soft, now)
    excluded, owned = backed_off(namespace, soft, now), owned_loads(namespace, soft, fleet.loads)
    return {
        executor: _executor_stats(
            namespace,
            soft,
            executor,
            now,
            load=load,
            owned_load=owned[executor],
            backoff=excluded.get(executor),
        )
        for executor, load in fleet.loads.items()
    }


def executor_stats(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> ExecutorStats:
    """The statistics of one registered executor, without summarizing the whole fleet."""
    totals = soft.totals.of(namespace, executor)
    unmeasured = totals.unmeasured * soft.loads.mean() if totals.unmeasured else 0.0
    backoff = backed_off(namespace, soft, now).get(executor)
    load = totals.load + unmeasured
    owned_load = owned_loads(namespace, soft, {executor: load})[executor]
    return _executor_stats(
        namespace, soft, executor, now, load=load, owned_load=owned_load, backoff=backoff
    )


def _executor_stats(
    namespace: NamespaceState,
    soft: SoftState,
    executor: str,
    now: float,
    *,
    load: float,
    owned_load: float,
    backoff: Fault | None,
) -> ExecutorStats:
    return ExecutorStats(
        load=load,
        owned_load=owned_load,
        recent_load=recent_load(namespace, soft, executor, now),
        shard_count=len(namespace.owned(executor)),
        incoming_count=len(namespace.incoming(executor)),
        heartbeat_age_s=soft.leases.silent_for(executor, now),
        process=soft.loads.process(executor),
        has_capacity=has_known_capacity(namespace, soft, executor),
        is_silent=soft.leases.is_silent(executor, namespace.info.policy.lease_ttl_s, now),
        backoff=backoff,
    )


def recent_load(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float
) -> float | None:
    """An executor's load in its last few heartbeats. None if it is silent or reports no load."""
    if soft.leases.is_silent(executor, namespace.info.policy.lease_ttl_s, now):
        return None
    if not namespace.owned(executor):  # the tracker still has its last report with a shard
        return 0.0
    recent = soft.loads.recent(executor)
    return None if recent is None else recent.total


def load_ranks(loads: Iterable[float]) -> Sequence[float]:
    """The loads to sort by, rounded to about seven digits.

    The means of equal loads differ in their last digits, and so would change places in each list.
    """
    return array("f", loads)


def shard_stats(soft: SoftState, key: str, now: float) -> ShardStats:
    """The statistics of one shard."""
    return ShardStats(
        load=soft.loads.smoothed(key),
        measured_s=soft.loads.measured_s(key),
        cooldown_left_s=max(0.0, soft.balancer.cooldown_until.get(key, now) - now),
    )


def gather_balance_status(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> Incremental[BalanceStatus]:
    """Compute the status in slices. The bound and the baseline use only open executors."""
    snapshot = yield from build_planner_input(namespace, soft, now)
    facts = read_facts(soft, snapshot, now)
    snapshot = yield from with_tried_shards(namespace, soft, snapshot)
    by_executor = list(snapshot.holdings.by_executor.values())
    capacities = {
        executor.name: executor.capacity for executor in snapshot.executors if executor.is_open
    }
    bound = yield from pooled_bound(snapshot.executors, snapshot.holdings.by_executor)
    hashed = yield from current_baseline(soft, by_executor, capacities, HASHED_MAX)
    measured = 0
    for part in namespace.shards.parts:
        measured += soft.loads.count_fresh(part, -inf)
        yield len(part)
    fleet = build_fleet(namespace, soft, now)
    distribution = load_distribution(fleet)
    return BalanceStatus(
        figures=distribution.figures,
        bound=bound,
        hashed=hashed,
        loads=distribution.loads,
        counts=fleet.counts,
        capacities=distribution.capacities,
        skipped=decide(namespace, soft, now, at_ms, facts).why_not(soft.balancer.mode),
        facts=facts,
        last_pass=soft.balancer.last_pass,
        in_flight=len(namespace.in_flight),
        moves_total=dict(soft.stats.moves_total),
        unmeasured=max(0, len(namespace.shards) - measured),
        is_by_count=snapshot.is_by_count,
        saturated=tuple(
            name for name in sorted(namespace.executors) if is_saturated(namespace, soft, name)
        ),
    )


def current_baseline(
    soft: SoftState,
    by_executor: Collection[ShardLoads],
    capacities: dict[str, float],
    shards_max: int,
) -> Incremental[HashBaseline | None]:
    """Measure the static-hash baseline; above `shards_max` shards, return the leader's last one."""
    if sum(len(held.keys) for held in by_executor) > shards_max:
        return soft.samples.baseline
    return (yield from hash_baseline_incrementally(by_executor, capacities))
