"""Samples the fleet's balance every few seconds for the dashboard's charts."""

from dataclasses import replace
from typing import Final

from coordinator.core.model.balance_series import BalancePoint, OwnedBalance
from coordinator.core.placement.fleet_summary import (
    Fleet,
    build_fleet,
    load_distribution,
)
from coordinator.core.placement.owned_loads import owned_loads, with_loaded_open
from coordinator.core.planner import FleetStats, ShardLoads, fleet_stats, run_to_completion
from coordinator.core.planner.pools import pooled_bound
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.loads.totals import held_keys, moving_out
from coordinator.core.tracking.soft_state import SoftState

SAMPLE_S: Final = 5.0
"""Time between samples. `RECENT_MAX` samples cover an hour."""

RECOUNT_MAX: Final = 20_000
"""The most shards that are recounted for a sample, which takes up to 8 ms. Larger namespaces reuse
the figures of the last pass if it has any."""

BOUND_MAX: Final = 2_000
"""The most shards for which a sample computes the best possible balance, which takes 1 ms. Larger
namespaces reuse the last pass's result."""


def take_sample(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> None:
    """Record a sample if one is due: of the loads, or without any, of the shard counts."""
    _sample_loads(namespace, soft, now, at_ms)
    loads = soft.samples.recent.newest
    if loads is None or loads.hottest == 0 or not len(soft.loads):
        _sample_counts(namespace, soft, now, at_ms)


def _sample_counts(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> None:
    if now - soft.samples.counted_at < SAMPLE_S or not namespace.executors:
        return
    counts = {name: len(namespace.owned(name)) for name in namespace.executors}
    figures = fleet_stats(counts, dict.fromkeys(counts, 1.0))
    point = _point(namespace, soft, figures, None, at_ms)
    soft.samples.counted_at = now
    soft.samples.counts.add(replace(point, static_hash=None))


def _sample_loads(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> None:
    if now - soft.samples.sampled_at < SAMPLE_S or not namespace.executors or not len(soft.loads):
        return
    last = soft.balancer.last_pass
    plan = None if last is None or last.is_by_count else last.plan
    bound = None if plan is None else plan.bound.max
    if len(namespace.shards) > RECOUNT_MAX and plan is not None:
        figures = plan.before
        # Only a drain moves enough of so many shards to be worth a recount.
        fleet = (
            build_fleet(namespace, soft, now) if namespace.drains and namespace.in_flight else None
        )
    else:
        fleet = build_fleet(namespace, soft, now)
        distribution = load_distribution(fleet)
        figures = distribution.figures
        if len(namespace.shards) <= BOUND_MAX:
            bound = _bound(namespace, soft, fleet)
    soft.samples.sampled_at = now
    point = _point(namespace, soft, figures, bound, at_ms)
    if fleet is not None and namespace.in_flight:
        point = replace(point, owned=_owned_balance(namespace, soft, fleet))
    soft.samples.recent.add(point)


def _owned_balance(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> OwnedBalance:
    at_owners = replace(fleet, loads=owned_loads(namespace, soft, fleet.loads))
    figures = load_distribution(at_owners).figures
    return OwnedBalance(
        figures.hottest_utilisation, figures.mean, figures.coldest_utilisation, figures.spread
    )


def _bound(namespace: NamespaceState, soft: SoftState, fleet: Fleet) -> float | None:
    """The highest utilisation under the best placement; None if no executor is open."""
    leaving = moving_out(namespace)
    held: dict[str, ShardLoads] = {}
    for executor in fleet.loads:
        keys = held_keys(namespace, executor, leaving)
        loads = [fleet.mean if load is None else load for load in soft.loads.loads_of(keys)]
        held[executor] = ShardLoads.of(keys, loads)
    executors = with_loaded_open(namespace, soft, fleet.executors, fleet.loads)
    bound = run_to_completion(pooled_bound(executors, held))
    return bound.max if fleet.open_executors else None


def _point(
    namespace: NamespaceState,
    soft: SoftState,
    figures: FleetStats,
    bound: float | None,
    at_ms: int,
) -> BalancePoint:
    hashed = soft.samples.baseline
    return BalancePoint(
        at_ms=at_ms,
        hottest=figures.hottest_utilisation,
        mean=figures.mean,
        coldest=figures.coldest_utilisation,
        spread=figures.spread,
        executors=len(namespace.executors),
        best_possible=bound,
        static_hash=None if hashed is None else hashed.modulo.hottest_utilisation,
    )
