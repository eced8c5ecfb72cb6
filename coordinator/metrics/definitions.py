"""The name, help text and labels of every metric, and the Prometheus families built from them.

Units are seconds, bytes and ratios. Every label has a bounded set of values, so a shard key is
never a label. `make rewrite` copies the help texts to docs/reference/metrics.md.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import isinf
from typing import Any, Final

from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)

from coordinator import __version__
from coordinator.core.histogram import Histogram

PREFIX: Final = "shard_coordinator_"

Definitions = Mapping[str, tuple[str, tuple[str, ...]]]
"""Maps a metric name, without the prefix, to its help text and labels."""

_BY_NAMESPACE: Final = ("namespace",)
_BY_EXECUTOR: Final = ("namespace", "executor")
_BY_METHOD: Final = (*_BY_EXECUTOR, "method")

NODE_GAUGES: Final[Definitions] = {
    "raft_is_leader": ("1 if this node is the leader", ()),
    "raft_term": ("Current Raft term", ()),
    "raft_has_quorum": ("1 if this node is connected to a majority that can vote", ()),
    "raft_is_quarantined": ("1 while this node has lost its state and cannot vote", ()),
    "raft_members": ("Cluster members, including this node", ()),
    "raft_peers_connected": ("Other members connected to this node", ()),
    "raft_leader_contact_seconds": (
        "Time since contact with the leader (on the leader: a majority); absent if never",
        (),
    ),
    "raft_commit_index": ("Index of the last entry known to be committed", ()),
    "raft_applied_index": ("Index of the last entry applied on this node", ()),
    "raft_log_entries": ("Entries in the Raft log", ()),
    "raft_log_bytes": ("Size of the Raft log", ()),
    "raft_disk_fault": ("1 while journal writes fail or hang, or the journal is missing", ()),
    "raft_certificate_left_seconds": (
        "Time until the Raft certificate expires; absent without TLS",
        (),
    ),
    "api_certificate_left_seconds": (
        "Time until the API certificate expires; absent without TLS",
        (),
    ),
    "state_has_diverged": ("1 if this node's state differs from a peer's", ()),
    "state_is_outvoted": ("1 while this node is out of service because its state differs", ()),
    "snapshot_bytes": ("Size of the last snapshot; 0 before the first", ()),
    "snapshot_age_seconds": ("Age of the last snapshot; absent before the first", ()),
    "watch_waiters": ("Open long polls", ()),
    "watch_waiters_max": ("Limit on open long polls", ()),
    "http_connections": ("Open API connections", ()),
    "http_connections_held_back": (
        "Connections throttled after repeated rejections of their address",
        (),
    ),
    "http_connections_max": ("Limit on open API connections", ()),
    "cpu_limit_cores": ("CPU that the node can use: one core, or its lower cgroup quota", ()),
    "namespaces": ("Namespaces in the cluster", ()),
    "namespaces_unlisted": ("Namespaces omitted because of the series limit", ()),
}

NAMESPACE_GAUGES: Final[Definitions] = {
    "executors": ("Executors by status", ("namespace", "state")),
    "shards": ("Shards by state", ("namespace", "state")),
    "shards_unassigned": ("Shards waiting for an owner", _BY_NAMESPACE),
    "shards_reserved": ("Unassigned shards reserved for a restarting executor", _BY_NAMESPACE),
    "shards_asleep": ("Keys that have ended and will wake; `shards` omits them", _BY_NAMESPACE),
    "shards_pinned": ("Shards pinned to an executor", _BY_NAMESPACE),
    "drains": ("Executor and host drains in effect", _BY_NAMESPACE),
    "handoffs_open": ("Handoffs in progress", _BY_NAMESPACE),
    "mass_failure": ("1 while failover is held because of a mass failure", _BY_NAMESPACE),
    "claims_open": (
        "1 while assignment waits for executors to report the shards they hold",
        _BY_NAMESPACE,
    ),
    "balance_paused": ("1 while an operator has paused balancing", _BY_NAMESPACE),
    "lease_seconds": ("Configured lease duration", _BY_NAMESPACE),
    "shards_parked_for_poison": (
        "Shards parked after repeated crashes or failed starts",
        _BY_NAMESPACE,
    ),
    "shards_suspected_of_poison": (
        "Shards that reached poison_threshold and are not parked",
        _BY_NAMESPACE,
    ),
}

LEADER_GAUGES: Final[Definitions] = {
    "executors_unlisted": ("Executors omitted because of the series limit", _BY_NAMESPACE),
    "executors_silent": ("Executors with no heartbeat for half a lease", _BY_NAMESPACE),
    "executors_saturated": (
        "Executors at their declared capacity, or with event loop lag or a lasting backlog",
        _BY_NAMESPACE,
    ),
    "executors_needed": (
        "Fewest executors balanced within high_mark and ceilings; absent if unset or unreachable",
        _BY_NAMESPACE,
    ),
    "pool_executors_needed": (
        "The part of executors_needed that one pool needs; only if pools are configured",
        ("namespace", "pool"),
    ),
    "shards_waiting": (
        "Unassigned shards that pools and ceilings allow on no executor",
        ("namespace", "reason"),
    ),
    "heartbeat_age_max_seconds": (
        "Longest time since any executor's last heartbeat",
        _BY_NAMESPACE,
    ),
    "lease_left_min_ratio": ("Remaining fraction of the lease closest to expiry", _BY_NAMESPACE),
    "shards_unassigned_for_seconds": (
        "Time since all shards were last owned or parked; 0 if they are now",
        _BY_NAMESPACE,
    ),
    "shard_health": (
        "Shards that are `starting`, `running` or `failing`; those of silent executors are omitted",
        ("namespace", "health"),
    ),
    "start_oldest_seconds": ("Age of the oldest start that has not completed", _BY_NAMESPACE),
    "job_oldest_seconds": ("Age of the oldest work that a shard is running", _BY_NAMESPACE),
    "job_late_seconds": ("How long the most overdue scheduled run has waited", _BY_NAMESPACE),
    "wake_late_seconds": ("How long the most overdue sleeping key has waited", _BY_NAMESPACE),
    "messages_overdue": ("Messages of `send` that have been due for over a minute", _BY_NAMESPACE),
    "messages_dead": ("Messages of `send` that have failed for good", _BY_NAMESPACE),
    "shards_unmeasured": ("Shards with no load measurement yet", _BY_NAMESPACE),
    "shards_double_owned": ("Shards that two live executors report holding", _BY_NAMESPACE),
    "shards_held_astray": (
        "Shards that a live executor reports holding but does not own",
        _BY_NAMESPACE,
    ),
    "handoff_oldest_seconds": (
        "Age of the oldest open handoff under this leader, without its wait for running work",
        _BY_NAMESPACE,
    ),
    "fleet_load_max": ("Utilisation of the hottest executor, as a mean over time", _BY_NAMESPACE),
    "fleet_load_mean": ("Total load divided by total capacity, as a mean over time", _BY_NAMESPACE),
    "fleet_load_min": ("Utilisation of the coldest executor, as a mean over time", _BY_NAMESPACE),
    "fleet_load_floor": (
        "Lower bound on fleet_load_max, from the last load-based plan",
        _BY_NAMESPACE,
    ),
    "fleet_load_spread_ratio": (
        "Standard deviation of utilisation divided by its mean",
        _BY_NAMESPACE,
    ),
    "fleet_best_possible_spread_ratio": (
        "Lower bound on the spread, from the last load-based plan",
        _BY_NAMESPACE,
    ),
    "fleet_spread_gap_ratio": (
        (
            "Spread minus its lower bound; 0 if the quiet mark or the water marks explain it,"
            " or if no move would help and no executor is nearly full"
        ),
        _BY_NAMESPACE,
    ),
    "fleet_static_hash_spread_ratio": (
        "Latest estimate of the spread under static hashing, from mean loads, which hide bursts",
        ("namespace", "rule"),
    ),
    "hold": (
        "1 while `shardctl cluster check` prints a hold of this kind",
        ("namespace", "kind"),
    ),
    "hold_affects_few": (
        "1 while a `failing` or `unassigned` hold concerns too few shards for a page",
        ("namespace", "kind"),
    ),
    "balance_blocked": (
        (
            "1 while no move can relieve the hottest executor; for `floor` and `capacity`,"
            " only if it is nearly full"
        ),
        ("namespace", "reason"),
    ),
    "executor_load": (
        (
            "Executor utilisation, as a mean over `balancer.smoothing_horizon_s`; absent if it is"
            " silent or none of its shards is measured"
        ),
        _BY_EXECUTOR,
    ),
    "executor_recent_load": ("Executor utilisation in its last few heartbeats", _BY_EXECUTOR),
    "executor_shards": ("Shards owned by the executor", _BY_EXECUTOR),
    "executor_heartbeat_age_seconds": ("Time since the executor's last heartbeat", _BY_EXECUTOR),
    "executor_loop_lag_seconds": ("Event loop lag, if the executor reports it", _BY_EXECUTOR),
    "executor_cpu_cores": ("CPU use of the executor's process, if it reports it", _BY_EXECUTOR),
    "executor_memory": (
        "Size of the executor's shards, if it has a memory ceiling; bytes with `memory_limit`",
        _BY_EXECUTOR,
    ),
    "executor_memory_ceiling": ("The executor's memory ceiling, in the same unit", _BY_EXECUTOR),
    "unhealthy_longest_seconds": (
        "Time for which a health check has failed, only for the executor where that is longest",
        (*_BY_EXECUTOR, "error"),
    ),
    "executor_median_shard_seconds": (
        "Mean latency of an executor's median shard in about the last minute",
        _BY_EXECUTOR,
    ),
    "executor_open_streams": ("Open streams of an executor that has any", _BY_EXECUTOR),
    "worker_keys": ("Keys in a web worker's memory", _BY_EXECUTOR),
    "worker_running_requests": (
        "Mean number of requests that hold a slot of a web worker's `max_concurrent_requests`",
        _BY_EXECUTOR,
    ),
    "worker_waiting_requests": (
        "Requests that wait for such a slot, plus the worker's own `backlog`",
        _BY_EXECUTOR,
    ),
    "worker_unsaved_seconds": ("Age of a web worker's oldest unsaved change", _BY_EXECUTOR),
    "workers_cut_off": (
        "Workers that get no shards because of their links, their store or their health check",
        _BY_NAMESPACE,
    ),
    "workers_unreachable": (
        "Hosts that get no response from running workers on `host`; absent without a fault",
        ("namespace", "host", "addresses", "from_hosts"),
    ),
}

NODE_COUNTERS: Final[Definitions] = {
    "raft_leader_changes": ("Times this node became leader", ()),
    "log_lines": (
        "Log lines; level left_out counts suppressed repeats, and dropped what stderr did not take",
        ("level",),
    ),
    "heartbeats": ("Heartbeats this node handled as leader", ("outcome",)),
    "http_requests": ("HTTP requests handled", ("route", "code")),
    "http_turned_away": ("Requests rejected by access control or rate limits", ("reason",)),
}

LEADER_COUNTERS: Final[Definitions] = {
    "moves": (
        "Handoffs that the leader started, which excludes failovers and `shard move`",
        ("namespace", "reason"),
    ),
    "moves_blocked": (
        "Balancing passes that could not relieve the hottest executor",
        ("namespace", "reason"),
    ),
    "passes": ("Balancing passes, by why they stopped or were skipped", ("namespace", "outcome")),
    "handoffs": ("Finished and aborted handoffs", ("namespace", "outcome")),
    "shards_ended": ("Shards retired because they were idle or finished", ("namespace", "reason")),
    "shards_ended_early": (
        "Those of `shards_ended_total` that ended before their idle timeout, to make room",
        _BY_NAMESPACE,
    ),
    "stops_failed": ("Stops that may not have saved the shard's state", ("namespace", "reason")),
    "work_interrupted": ("Requests and blocks cut by a stop or a lost owner", _BY_NAMESPACE),
    "lease_expirations": ("Executors lost to lease expiry", _BY_NAMESPACE),
    "executor_crashes": (
        "Executors that ended without leaving, including those restarted under the same name",
        _BY_NAMESPACE,
    ),
    "task_failures": ("Failures of shard tasks, each followed by a restart", _BY_NAMESPACE),
    "claims": ("Shard claims made during recovery", ("namespace", "outcome")),
    "shards_unowned_seconds": (
        "Time without an owner, summed over all shards, from a crashed owner's last heartbeat",
        _BY_NAMESPACE,
    ),
}

WORKER_COUNTERS: Final[Definitions] = {
    "worker_requests": (
        "Keyed requests that a web worker received, by whether they were `local` or `forwarded`",
        (*_BY_EXECUTOR, "handled"),
    ),
    "worker_errors": ("Error responses that the middleware produced", (*_BY_EXECUTOR, "cause")),
    "worker_wait_seconds": ("Time that requests spent waiting for a shard", _BY_EXECUTOR),
    "executor_requests": ("Requests that an executor's shards have served", _BY_METHOD),
    "executor_request_errors": ("Requests that have failed in an executor's shards", _BY_METHOD),
    "executor_timed_requests": (
        "Served requests, except long polls, streams and sockets",
        _BY_METHOD,
    ),
    "executor_request_seconds": ("Total duration of an executor's timed requests", _BY_METHOD),
}
"""Each worker's own totals, so an election or a lost heartbeat does not change them."""

NODE_HISTOGRAMS: Final[Definitions] = {
    "raft_sync_seconds": ("Time to write and sync one transaction of the journal", ()),
    "raft_commit_seconds": ("Time from a proposal on this node to its result", ()),
    "loop_lag_seconds": ("Event loop lag, sampled ten times per second", ()),
    "leader_step_seconds": ("Time one leader step blocked the event loop", ()),
    "http_request_seconds": (
        "Time from request headers to response, excluding long polls",
        ("route",),
    ),
}

LEADER_HISTOGRAMS: Final[Definitions] = {
    "plan_seconds": (
        "Duration of a balancing pass; 0 if it fits in one leader step",
        _BY_NAMESPACE,
    ),
    "handoff_seconds": (
        "Time until the target of a handoff owns the shard, without the wait for running work",
        _BY_NAMESPACE,
    ),
}

_LEADER_ONLY: Final = "; leader only"
_PER_TERM: Final = "; leader only, resets each term"


def _with_suffix(table: Definitions, suffix: str) -> Definitions:
    return {name: (text + suffix, labels) for name, (text, labels) in table.items()}


GAUGES: Final[Definitions] = {
    **NODE_GAUGES,
    **NAMESPACE_GAUGES,
    **_with_suffix(LEADER_GAUGES, _LEADER_ONLY),
}
COUNTERS: Final[Definitions] = {
    **NODE_COUNTERS,
    **_with_suffix(LEADER_COUNTERS, _PER_TERM),
    **_with_suffix(WORKER_COUNTERS, _LEADER_ONLY),
}
HISTOGRAMS: Final[Definitions] = {**NODE_HISTOGRAMS, **_with_suffix(LEADER_HISTOGRAMS, _PER_TERM)}
OTHERS: Final[Definitions] = {"build_info": ("Software version of this node", ("version",))}
METRICS: Final[Definitions] = {**GAUGES, **COUNTERS, **HISTOGRAMS, **OTHERS}

_FAMILY_TYPES: Final[Sequence[tuple[Definitions, Any]]] = (
    (GAUGES, GaugeMetricFamily),
    (COUNTERS, CounterMetricFamily),
    (HISTOGRAMS, HistogramMetricFamily),
)


class MetricFamilies:
    """The samples of one scrape. Adding an undefined metric raises KeyError."""

    def __init__(self) -> None:
        self.sample_count = 0
        self._by_name: dict[str, Any] = {
            name: kind(PREFIX + name, text, labels=labels)
            for table, kind in _FAMILY_TYPES
            for name, (text, labels) in table.items()
        }

    def add(self, name: str, value: float, *labels: str) -> None:
        """Add a gauge or counter sample."""
        self._by_name[name].add_metric(labels, value)
        self.sample_count += 1

    def add_by_label(self, name: str, counts: Mapping[str, float], *labels: str) -> None:
        """Add one sample per key, with the key as the last label."""
        for key, count in sorted(counts.items()):
            self.add(name, count, *labels, key)

    def add_histogram(self, name: str, histogram: Histogram, *labels: str) -> None:
        """Add a histogram's buckets, sum and count."""
        buckets = [
            ("+Inf" if isinf(bound_s) else repr(bound_s), count)
            for bound_s, count in histogram.cumulative()
        ]
        self._by_name[name].add_metric(labels, buckets, histogram.total_s)
        self.sample_count += len(buckets) + 2

    def collect(self) -> Iterator[Metric]:
        """Yield every family, including empty ones so that their help text is served."""
        yield InfoMetricFamily(
            f"{PREFIX}build", OTHERS["build_info"][0], value={"version": __version__}
        )
        yield from self._by_name.values()
