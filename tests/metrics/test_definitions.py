"""Metric names and units follow Prometheus conventions.

`METRICS` maps each name to its help text and labels. A gauge without a unit in its name must be
listed here as a count, a flag (0 or 1) or a reported figure, so that adding one is a deliberate
choice.
"""

import re

from coordinator.metrics.definitions import COUNTERS, GAUGES, HISTOGRAMS, METRICS, PREFIX

UNITS = {"seconds", "bytes", "ratio", "cores"}
COUNTS = {
    "shards_waiting", "pool_executors_needed", "shard_health",
    "raft_term", "raft_members", "raft_peers_connected", "raft_commit_index", "raft_applied_index",
    "raft_log_entries", "watch_waiters", "watch_waiters_max", "http_connections",
    "http_connections_held_back", "http_connections_max", "namespaces", "namespaces_unlisted",
    "executors", "executors_unlisted",
    "executors_silent", "executors_saturated", "executors_needed", "shards", "shards_unassigned",
    "shards_reserved", "shards_pinned", "shards_parked_for_poison", "shards_suspected_of_poison",
    "shards_double_owned", "shards_held_astray", "shards_unmeasured", "executor_shards",
    "drains", "handoffs_open", "worker_keys", "workers_cut_off", "workers_unreachable",
    "worker_running_requests", "worker_waiting_requests", "shards_asleep", "messages_overdue",
    "messages_dead", "executor_open_streams",
}  # fmt: skip
FLAGS = {
    "raft_is_leader", "raft_has_quorum", "raft_is_quarantined", "raft_disk_fault", "mass_failure",
    "claims_open", "balance_paused", "balance_blocked", "hold", "state_has_diverged",
    "state_is_outvoted", "hold_affects_few",
}  # fmt: skip
REPORTED = {
    "fleet_load_max",
    "fleet_load_mean",
    "fleet_load_min",
    "fleet_load_floor",
    "executor_load",
    "executor_recent_load",
    "executor_memory",
    "executor_memory_ceiling",
}
"""These use the unit that executors report."""


def test_gauges_have_a_unit_unless_counts_flags_or_reported() -> None:
    with_unit = {name for name in GAUGES if name.rpartition("_")[2] in UNITS}
    assert with_unit | COUNTS | FLAGS | REPORTED == set(GAUGES)
    assert not with_unit & (COUNTS | FLAGS | REPORTED)


def test_help_texts_follow_the_conventions_and_names_use_base_units() -> None:
    # The help text of a flag, and of no other gauge, begins with what the value 1 means.
    assert {name for name, (text, _) in GAUGES.items() if text.startswith("1 ")} == FLAGS
    for name, (text, _) in METRICS.items():
        assert not re.search(r"(?:^|_)(ms|millis|minutes|hours|percent|kb|mb)(?:_|$)", name), name
        assert not text.endswith("."), name


def test_names_are_snake_case_with_the_suffix_that_their_type_requires() -> None:
    assert all(not name.endswith("_total") for name in COUNTERS), "the encoder adds the suffix"
    assert all(name.endswith("_seconds") for name in HISTOGRAMS)
    assert re.fullmatch(r"[a-z]+(_[a-z]+)*_", PREFIX)
    assert all(re.fullmatch(r"[a-z]+(_[a-z]+)*", name) for name in METRICS)


def test_labels_are_a_fixed_set_without_shard_keys() -> None:
    """A label with unbounded values, such as a shard key, would create unbounded series."""
    labels = {label for _, labels in METRICS.values() for label in labels}
    assert labels == {
        "pool",
        "namespace", "executor", "state", "reason", "outcome", "rule", "route", "code",
        "level", "version", "kind", "handled", "cause", "health",
        # These are only on `workers_unreachable`, which has at most five series per namespace.
        "host", "addresses", "from_hosts",
        "error",  # only on `unhealthy_longest_seconds`, which has at most one
        "method",  # an executor reports at most 32
    }  # fmt: skip
