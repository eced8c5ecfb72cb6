"""Collects a node's metrics from its live state on each scrape.

A large scrape must not block the event loop long enough to cause an election. Collection yields
between the parts of a large namespace and between batches of executors, and a thread encodes large
responses.
"""

import asyncio
from collections.abc import Iterable
from itertools import batched
from typing import Any, Final

from prometheus_client import ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric

from coordinator.core.planner import Incremental
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.leader.plan_worker import run_cooperatively, work_to_read
from coordinator.leader.service import LeaderService
from coordinator.metrics.definitions import MetricFamilies
from coordinator.metrics.namespaces import (
    EXECUTORS_MAX,
    add_executors,
    add_health,
    add_holds,
    add_replicated_state,
    add_soft_state,
    listed_executors,
    listed_namespaces,
)
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore
from shard_coordinator._support.cpu_limit import cpu_limit

EXECUTORS_PER_BATCH: Final = 200
"""Executors collected before yielding to the event loop. A batch takes a few milliseconds."""

INLINE_SAMPLES_MAX: Final = 1_000
"""Samples encoded on the event loop (about 10 ms). Larger scrapes use a thread."""


class _StaticRegistry:
    """Passes collected metrics to an encoder, which expects a registry."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        """Return the metrics."""
        return self._metrics


class NodeMetrics:
    """Builds the response to `GET /metrics`."""

    def __init__(
        self,
        store: ReplicatedStore,
        leader: LeaderService,
        clock: Clock,
        budget: ConnectionBudget,
    ) -> None:
        self._store = store
        self._leader = leader
        self._clock = clock
        self._budget = budget
        self._process = ProcessCollector(registry=None)
        self._scrape_lock = asyncio.Lock()

    async def render(self, accept: str) -> tuple[bytes, str]:
        """Return the body and content type: OpenMetrics if accepted, otherwise Prometheus text."""
        encoder: Any
        encoder, content_type = choose_encoder(accept)
        async with self._scrape_lock:
            families = MetricFamilies()
            self._add_consensus(families)
            self._add_service(families)
            await run_cooperatively(self._add_namespaces(families))
            collected = _StaticRegistry([*families.collect(), *self._process.collect()])
            if families.sample_count <= INLINE_SAMPLES_MAX:
                return encoder(collected), content_type
            return await asyncio.to_thread(encoder, collected), content_type

    def _add_consensus(self, families: MetricFamilies) -> None:
        status = self._store.consensus.status()
        values: dict[str, float | None] = {
            "raft_is_leader": self._leader.is_leading,
            "raft_term": status.term,
            "raft_has_quorum": status.has_quorum,
            "raft_is_quarantined": status.role == "quarantined",
            "raft_members": len(status.peers) + 1,
            "raft_peers_connected": sum(peer.connected for peer in status.peers),
            "raft_leader_contact_seconds": status.leader_contact_age_s,
            "raft_commit_index": status.commit_index,
            "raft_applied_index": status.applied_index,
            "raft_log_entries": status.log_entries,
            "raft_log_bytes": status.log_bytes,
            "raft_disk_fault": bool(status.disk_fault or status.file_fault),
            "raft_certificate_left_seconds": status.certificate_left_s,
            "state_has_diverged": bool(self._store.comparison.differing),
            "state_is_outvoted": self._store.comparison.is_outvoted,
            "snapshot_bytes": status.snapshot_bytes,
            "snapshot_age_seconds": status.snapshot_age_s,
        }
        for name, value in values.items():
            if value is not None:
                families.add(name, value)

    def _add_service(self, families: MetricFamilies) -> None:
        stats = self._store.stats
        families.add("watch_waiters", self._budget.polls)
        families.add("watch_waiters_max", self._budget.polls_max)
        families.add("http_connections", stats.connections())
        families.add("http_connections_held_back", stats.throttled())
        families.add("http_connections_max", self._budget.total)
        families.add("cpu_limit_cores", min(1.0, cpu_limit()))  # a node has one event loop
        left_s = stats.api_certificate_left_s()
        if left_s is not None:
            families.add("api_certificate_left_seconds", left_s)
        families.add("raft_leader_changes", stats.leaderships)
        families.add_by_label("log_lines", stats.log_lines())
        families.add_by_label("heartbeats", self._leader.heartbeats.total)
        for (route, code), count in sorted(stats.responses.items()):
            families.add("http_requests", count, route, str(code))
        families.add_by_label("http_turned_away", stats.rejected)
        for route, histogram in sorted(stats.requests.items()):
            families.add_histogram("http_request_seconds", histogram, route)
        families.add_histogram("raft_commit_seconds", stats.commits)
        families.add_histogram("raft_sync_seconds", stats.syncs)
        families.add_histogram("leader_step_seconds", stats.steps)
        families.add_histogram("loop_lag_seconds", stats.loop_lag)

    def _add_namespaces(self, families: MetricFamilies) -> Incremental[None]:
        names = listed_namespaces(self._store.state.namespaces)
        families.add("namespaces", len(self._store.state.namespaces))
        families.add("namespaces_unlisted", len(self._store.state.namespaces) - len(names))
        limit = EXECUTORS_MAX
        for name in names:
            limit -= yield from self._add_namespace(families, name, limit)

    def _add_namespace(self, families: MetricFamilies, name: str, limit: int) -> Incremental[int]:
        """Add a namespace if it still exists. Return the number of executors listed."""
        namespace = self._store.state.namespaces.get(name)
        if namespace is None:
            return 0
        add_replicated_state(families, name, namespace, self._clock.wall_ms())
        view = self._leader.view(name) if self._leader.is_leading else None
        work = work_to_read(namespace)
        if view is None:
            yield work
            return 0
        now = self._clock.monotonic()
        leader_view = add_soft_state(families, name, *view, now)
        yield work
        add_holds(families, leader_view, self._clock.monotonic(), self._clock.wall_ms())
        yield work
        add_health(families, leader_view, self._clock.wall_ms())
        listed = listed_executors(namespace, limit)
        families.add("executors_unlisted", len(namespace.executors) - len(listed), name)
        for batch in batched(listed, EXECUTORS_PER_BATCH):
            yield work
            add_executors(families, leader_view, batch)
        yield work
        return len(listed)
