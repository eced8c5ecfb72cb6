"""Derives per-namespace and per-executor metrics. Never modifies the state it reads."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.balancing.decisions.quiet import is_even_enough
from coordinator.core.failures.decisions.poison import count_suspected
from coordinator.core.model.eligibility import Obstacle
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.moves.decisions.required_moves import REQUIRED_CAUSES
from coordinator.core.ownership.decisions.strays import find_strays
from coordinator.core.placement.fleet_summary import (
    Fleet,
    build_fleet,
    load_distribution,
)
from coordinator.core.planner import BlockedReason
from coordinator.core.queries.conditions.health_checks import unhealthy_ages
from coordinator.core.queries.conditions.messages import stuck_messages
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.core.queries.conditions.wakes import wake_late_s
from coordinator.core.queries.failures import error_pattern
from coordinator.core.queries.holds import list_holds
from coordinator.core.queries.pools import executors_needed, pool_statuses
from coordinator.core.queries.shard_health import namespace_health
from coordinator.core.queries.status import recent_load
from coordinator.core.queries.traffic import (
    NAMES_MAX,
    hosts_that_routers_miss,
    list_names,
    unreachable_hosts,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits
from coordinator.core.tracking.capacity import is_saturated
from coordinator.core.tracking.heartbeat import ERROR_CAUSES
from coordinator.core.tracking.soft_state import SoftState
from coordinator.core.tracking.stats import HandoffEnd, vacant_count
from coordinator.metrics.definitions import MetricFamilies

NAMESPACES_MAX: Final = 100
"""Namespaces with their own series (about 100 each). Bounds the cardinality in Prometheus."""

EXECUTORS_MAX: Final = 1_000
"""Executors with their own series across all namespaces. Each has up to 9, or 25 if it is a web
worker, and 4 for each method of its requests."""

_MOVE_CAUSES: Final = (Cause.BALANCE, Cause.RESTART, *REQUIRED_CAUSES)


def listed_namespaces(namespaces: Mapping[str, NamespaceState]) -> list[str]:
    """Return the names of the oldest namespaces, so that a new one never displaces any series."""
    if len(namespaces) <= NAMESPACES_MAX:
        return sorted(namespaces)
    oldest = sorted(namespaces, key=lambda name: namespaces[name].info.created_revision)
    return sorted(oldest[:NAMESPACES_MAX])


def listed_executors(namespace: NamespaceState, limit: int) -> list[str]:
    """Return the sorted names of the first `limit` executors to join."""
    records = list(namespace.executors.values())
    if len(records) > limit:
        records = sorted(records, key=lambda e: (e.joined_at_ms, e.id))[: max(0, limit)]
    return sorted(record.id for record in records)


@dataclass(frozen=True, slots=True)
class LeaderView:
    """The leader's view of a namespace, computed once per scrape."""

    namespace: NamespaceState
    soft: SoftState
    fleet: Fleet
    capacities: dict[str, float]
    silent: frozenset[str]
    now: float


def add_replicated_state(
    families: MetricFamilies, name: str, namespace: NamespaceState, at_ms: int
) -> None:
    """Add the metrics that every node serves."""
    statuses = dict.fromkeys(("active", "cordoned", "draining", "drained"), 0)
    owned = 0
    for executor in namespace.executors.values():
        statuses[namespace.status_of(executor)] += 1
        owned += len(namespace.owned(executor.id))
    families.add_by_label("executors", statuses, name)
    moving = dict.fromkeys((ShardState.PREPARING, ShardState.RELEASING), 0)
    for key in namespace.in_flight:
        moving[namespace.shards[key].state] += 1
    vacant = vacant_count(namespace)
    states = {
        ShardState.VACANT: vacant,
        ShardState.OWNED: owned - sum(moving.values()),
        ShardState.PARKED: len(namespace.shards) - owned - vacant,
        **moving,
    }
    families.add_by_label("shards", {state.value: count for state, count in states.items()}, name)
    info = namespace.info
    alarm, pause = info.mass_failure, info.pause
    families.add("shards_unassigned", vacant, name)
    families.add("shards_reserved", vacant - namespace.unassigned_count, name)
    families.add("shards_asleep", namespace.wakes.asleep_count, name)
    families.add("shards_pinned", len(namespace.pinned), name)
    families.add("drains", len(namespace.drains), name)
    families.add("handoffs_open", len(namespace.in_flight), name)
    families.add("mass_failure", alarm is not None and alarm.is_holding, name)
    families.add("claims_open", info.window is not None, name)
    is_paused = pause is not None and (pause.until_ms is None or at_ms < pause.until_ms)
    families.add("balance_paused", is_paused, name)
    families.add("lease_seconds", info.policy.lease_ttl_s, name)
    families.add("shards_parked_for_poison", namespace.strikes.parked, name)
    families.add("shards_suspected_of_poison", count_suspected(namespace), name)


def add_soft_state(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, now: float
) -> LeaderView:
    """Add the leader-only metrics, and return the view they were computed from."""
    strays = find_strays(namespace, soft, now)
    double_owned = {stray.key for stray in strays if stray.other is not None}
    families.add("shards_double_owned", len(double_owned), name)
    families.add("shards_held_astray", len({stray.key for stray in strays}), name)
    fleet = build_fleet(namespace, soft, now)
    _add_leases(families, name, namespace, soft, now)
    _add_balance(families, name, namespace, soft, fleet)
    _add_limits(families, name, namespace, soft, fleet)
    _add_leader_stats(families, name, soft, now)
    _add_reachability(families, name, namespace, soft, now)
    _add_unhealthy(families, name, namespace, soft, now)
    return LeaderView(
        namespace,
        soft,
        fleet,
        {executor.name: executor.capacity for executor in fleet.executors},
        frozenset(soft.leases.silent(namespace.info.policy.lease_ttl_s, now)),
        now,
    )


def add_holds(families: MetricFamilies, view: LeaderView, now: float, at_ms: int) -> None:
    """Add a flag for each kind of hold, set while `cluster check` prints such a hold."""
    fleet = build_fleet(view.namespace, view.soft, now)  # executors may have left since `view`
    holds = list_holds(view.namespace, view.soft, fleet, now, at_ms)
    active = {hold.kind for hold in holds if hold.severity is not Severity.INFO}
    families.add_by_label(
        "hold", {row.kind: row.kind in active for row in CONDITIONS}, view.namespace.info.name
    )
    widespread = {hold.kind for hold in holds if not hold.affects_few}
    few = {kind: kind in active - widespread for kind in ("failing", "unassigned")}
    families.add_by_label("hold_affects_few", few, view.namespace.info.name)


def add_health(families: MetricFamilies, view: LeaderView, at_ms: int) -> None:
    """Add the shards by health, the ages of the oldest start and work, and what is late."""
    name, oldest_ms = view.namespace.info.name, view.soft.unstarted.oldest_ms()
    counts = namespace_health(view.namespace, view.soft, view.now)
    families.add_by_label("shard_health", {health.value: n for health, n in counts.items()}, name)
    age_ms = 0 if oldest_ms is None else max(0, at_ms - oldest_ms)
    families.add("start_oldest_seconds", age_ms / 1000, name)
    work_ages = (age_s for _, age_s in view.soft.work.ages())
    families.add("job_oldest_seconds", max(work_ages, default=0.0), name)
    lateness = view.soft.jobs.lateness(view.now).values()
    families.add("job_late_seconds", max(lateness, default=0.0), name)
    families.add("wake_late_seconds", wake_late_s(view.namespace, at_ms), name)
    messages = stuck_messages(view.soft)
    families.add("messages_overdue", messages.overdue.count, name)
    families.add("messages_dead", messages.dead.count, name)


def _add_leases(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, now: float
) -> None:
    leases, lease_s = soft.leases, namespace.info.policy.lease_ttl_s
    silent = leases.silent(lease_s, now) & namespace.executors.keys()
    families.add("executors_silent", len(silent), name)
    ages_s = [leases.silent_for(executor, now) or 0.0 for executor in namespace.executors]
    left_s = [
        (leases.deadline(executor.id, executor.incarnation) or now) - now
        for executor in namespace.executors.values()
    ]
    families.add("heartbeat_age_max_seconds", max(ages_s, default=0.0), name)
    share = min(left_s, default=inf) / leases.lease_end(0.0, lease_s)
    families.add("lease_left_min_ratio", min(1.0, max(0.0, share)), name)


def _add_balance(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, fleet: Fleet
) -> None:
    """Add load, spread, their lower bounds, and what blocks balancing."""
    distribution = load_distribution(fleet)
    figures = distribution.figures
    families.add("fleet_load_max", figures.hottest_utilisation, name)
    families.add("fleet_load_mean", figures.mean, name)
    families.add("fleet_load_min", figures.coldest_utilisation, name)
    families.add("fleet_load_spread_ratio", figures.spread, name)
    saturated = sum(is_saturated(namespace, soft, executor) for executor in namespace.executors)
    families.add("executors_saturated", saturated, name)
    families.add("shards_unmeasured", sum(fleet.unmeasured.values()), name)
    if soft.samples.baseline is not None:
        spreads = {
            "modulo": soft.samples.baseline.modulo.spread,
            "ring": soft.samples.baseline.ring.spread,
        }
        families.add_by_label("fleet_static_hash_spread_ratio", spreads, name)
    plan = soft.stats.plan
    by_count = soft.stats.is_by_count
    if plan is not None and not by_count:  # otherwise its bound is a number of shards
        families.add("fleet_load_floor", plan.bound.max, name)
        families.add("fleet_best_possible_spread_ratio", plan.bound.spread, name)
        is_even = is_even_enough(namespace, soft, fleet, plan)
        # Like its bound, the plan leaves out the executors whose load has vanished.
        spread = plan.before.spread if soft.vanished.confirmed else figures.spread
        gap = 0.0 if is_even else spread - plan.bound.spread
        families.add("fleet_spread_gap_ratio", max(0.0, gap), name)
    if plan is not None:
        blocked = None if plan.blocked is None else plan.blocked.reason
        families.add_by_label(
            "balance_blocked", {reason: reason is blocked for reason in BlockedReason}, name
        )


def _add_limits(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, fleet: Fleet
) -> None:
    """Add the waiting shards, and the executors needed."""
    if soft.limits.is_indexing:
        return  # partial counts could make an autoscaler remove executors
    pools = pool_statuses(namespace, soft, fleet) if namespace.has_limits else []
    waiting = {why.value: sum(p.waiting for p in pools if p.obstacle is why) for why in Obstacle}
    families.add_by_label("shards_waiting", waiting, name)
    if (needed := executors_needed(namespace, soft, fleet, pools)) is not None:
        families.add("executors_needed", needed, name)
    if namespace.info.policy.pools:
        by_pool = {pool.name: pool.needed for pool in pools if pool.needed is not None}
        families.add_by_label("pool_executors_needed", by_pool, name)


def _add_leader_stats(families: MetricFamilies, name: str, soft: SoftState, now: float) -> None:
    """Add the statistics of the current leader term."""
    stats = soft.stats
    since = stats.vacant_since
    families.add("shards_unassigned_for_seconds", 0.0 if since is None else now - since, name)
    families.add("shards_unowned_seconds", stats.vacant_shard_s(now), name)
    families.add("handoff_oldest_seconds", stats.oldest_handoff_s(now), name)
    families.add("lease_expirations", stats.expirations_total, name)
    families.add("executor_crashes", stats.crashes_total, name)
    families.add("task_failures", soft.tasks.failures_total, name)
    families.add_by_label("moves", _from_zero(_MOVE_CAUSES, stats.moves_total), name)
    families.add_by_label("shards_ended", _from_zero(("idle", "finished"), stats.ended_total), name)
    families.add("shards_ended_early", stats.ended_early_total, name)
    families.add_by_label("stops_failed", stats.failed_stops_total, name)
    families.add("work_interrupted", stats.interrupted_total, name)
    families.add_by_label("moves_blocked", _from_zero(BlockedReason, stats.blocked), name)
    families.add_by_label("passes", stats.outcomes, name)
    ends = {end.value: stats.handoff_ends.get(end, 0) for end in HandoffEnd}
    families.add_by_label("handoffs", ends, name)
    claims = {outcome.value: count for outcome, count in soft.claims.totals.items() if count}
    families.add_by_label("claims", claims, name)
    families.add_histogram("plan_seconds", stats.passes, name)
    families.add_histogram("handoff_seconds", stats.handoffs, name)


def _from_zero(labels: Iterable[str], counts: dict[str, int]) -> dict[str, int]:
    """Add the missing labels, because `increase` misses what a series' first sample has counted."""
    return dict.fromkeys(labels, 0) | counts


def _add_reachability(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, now: float
) -> None:
    """Add the network faults between workers, with the labels that an alert's text needs."""
    families.add("workers_cut_off", len(soft.cut_off.keys() & namespace.executors), name)
    unconfirmed = hosts_that_routers_miss(namespace, soft, now, is_closed_to_all=True)
    for one in [*unreachable_hosts(namespace, soft), *unconfirmed][:NAMES_MAX]:
        labels = (one.host, list_names(one.addresses), list_names(one.from_hosts))
        families.add("workers_unreachable", len(one.from_hosts), name, *labels)


def _add_unhealthy(
    families: MetricFamilies, name: str, namespace: NamespaceState, soft: SoftState, now: float
) -> None:
    """Add one executor for an alert's text. Each new error makes a series, so IDs are masked."""
    if ages := unhealthy_ages(namespace, soft, now):
        executor = next(iter(ages))
        error = error_pattern("", soft.health_checks.error(executor))
        families.add("unhealthy_longest_seconds", ages[executor], name, executor, error)


def _add_traffic(families: MetricFamilies, view: LeaderView, executor: str) -> None:
    traffic, labels = view.soft.traffic.of(executor), (view.namespace.info.name, executor)
    if traffic is None:
        return
    requests = {"local": traffic.local, "forwarded": traffic.forwarded}
    families.add_by_label("worker_requests", requests, *labels)
    # With zeros, because a rate would miss the errors in a series' first sample.
    errors = {cause: traffic.errors.get(cause, 0) for cause in ERROR_CAUSES}
    families.add_by_label("worker_errors", errors, *labels)
    families.add("worker_wait_seconds", traffic.wait_s, *labels)
    if executor not in view.silent:
        families.add("worker_keys", traffic.keys, *labels)
        families.add("worker_unsaved_seconds", traffic.unsaved_s, *labels)
        process = view.soft.loads.process(executor)
        if process is not None and process.job_slots:
            running = (process.busy_ratio or 0.0) * process.job_slots
            families.add("worker_running_requests", running, *labels)
            families.add("worker_waiting_requests", process.backlog or 0.0, *labels)


def _add_requests(families: MetricFamilies, view: LeaderView, executor: str) -> None:
    if (report := view.soft.requests.current(view.namespace, executor, view.now)) is None:
        return
    labels = (view.namespace.info.name, executor)
    if report.median_shard_s is not None:
        families.add("executor_median_shard_seconds", report.median_shard_s, *labels)
    if report.streams:
        families.add("executor_open_streams", report.streams, *labels)
    for method, totals in sorted(report.methods.items()):
        families.add("executor_requests", totals.count, *labels, method)
        families.add("executor_request_errors", totals.errors, *labels, method)
        families.add("executor_timed_requests", totals.timed, *labels, method)
        families.add("executor_request_seconds", totals.total_s, *labels, method)


def _add_memory(families: MetricFamilies, view: LeaderView, executor: str) -> None:
    if not view.namespace.has_limits:
        return
    usage, labels = (
        live_limits(view.namespace).usage[executor],
        (view.namespace.info.name, executor),
    )
    if usage.max_memory < inf:
        families.add("executor_memory", usage.memory, *labels)
        families.add("executor_memory_ceiling", usage.max_memory, *labels)


def add_executors(families: MetricFamilies, view: LeaderView, listed: Iterable[str]) -> None:
    """Add per-executor series, skipping executors removed since `view` was computed."""
    name, fleet, soft = view.namespace.info.name, view.fleet, view.soft
    for executor in listed:
        count = fleet.counts.get(executor)
        if count is None or executor not in view.namespace.executors:
            continue
        families.add("executor_shards", len(view.namespace.owned(executor)), name, executor)
        age_s = soft.leases.silent_for(executor, view.now)
        if age_s is not None:
            families.add("executor_heartbeat_age_seconds", age_s, name, executor)
        _add_traffic(families, view, executor)
        _add_requests(families, view, executor)
        _add_memory(families, view, executor)
        signals = soft.loads.process(executor)
        if executor not in view.silent and signals is not None and signals.cpu_cores is not None:
            families.add("executor_cpu_cores", signals.cpu_cores, name, executor)
        is_unmeasured = count > 0 and fleet.unmeasured[executor] == count
        if executor in view.silent or is_unmeasured:
            continue  # The load is unknown. A stale value or zero would mislead.
        load = fleet.loads[executor] / view.capacities[executor]
        families.add("executor_load", load, name, executor)
        if (recent := recent_load(view.namespace, soft, executor, view.now)) is not None:
            families.add("executor_recent_load", recent / view.capacities[executor], name, executor)
        if signals is not None and signals.event_loop_lag_s is not None:
            lag_s = signals.event_loop_lag_s
            families.add("executor_loop_lag_seconds", lag_s, name, executor)
