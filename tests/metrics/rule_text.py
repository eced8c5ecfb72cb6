"""Generates the rules of alerts.yml that read gauges. `make rewrite` writes them into the file.

Prometheus's `for` starts again whenever a fault is absent from one evaluation, as in a lull, a
missed scrape or an election. Filling those gaps with the last value would make a short fault look
long, and page for it. So a rule counts the time in which the fault was seen, and bridges gaps
only once it fires. `keep_firing_for` could do the latter, but Prometheus before 2.42 would reject
the whole file.
"""

import re
from typing import NamedTuple

from coordinator.core.queries.conditions import balancing, executors
from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.metrics.definitions import PREFIX
from tests.metrics.configs import ALERT_PREFIX

P = PREFIX


class Fault(NamedTuple):
    """An expression that has a result while the fault is seen."""

    expr: str
    labels: str = "namespace"
    """What tells its alerts apart, besides the cluster."""
    timed_by: str = ""
    """An expression that also covers the fault's early stage, which counts towards the wait."""
    starts_if: str = ""
    """Replaces the wait."""


def of_node(expr: str) -> Fault:
    return Fault(expr, "instance")


def of_namespace(series: str, test: str, *labels: str) -> Fault:
    by = ", ".join(["namespace", *labels])
    return Fault(f"max by (job, cluster, {by}) ({P}{series}) {test}", by)


def hold(kind: str) -> Fault:
    return of_namespace(f'hold{{kind="{kind}"}}', "== 1")


def widespread_hold(kind: str) -> Fault:
    """An outage may reach a few shards first, so its wait begins with those."""
    series = f'hold{{kind="{kind}"}} unless {P}hold_affects_few == 1'
    return of_namespace(series, "== 1")._replace(timed_by=hold(kind).expr)


def has_lasted(expr: str, minutes: int) -> str:
    """True in over 60 of the last 80 steps, where 60 steps make up the minutes."""
    return f"count_over_time(({expr})[{duration(80 * minutes)}:{duration(minutes)}]) > 60"


def duration(seconds: int) -> str:
    return f"{seconds}s" if seconds % 60 else f"{seconds // 60}m"


PARKED, FEW_FAIL = hold("parked").expr, of_namespace("hold_affects_few", "== 1").expr

# Of the conditions whose alert reads more than `hold`.
FAULTS = {
    "MassFailure": of_namespace("mass_failure", "== 1"),
    "WorkersUnreachable": of_namespace(
        "workers_unreachable", "> 0", "host", "addresses", "from_hosts"
    ),
    "ShardsFailing": widespread_hold("failing"),
    "Unassigned": widespread_hold("unassigned"),
    "Poison": Fault(f"{PARKED} or {FEW_FAIL}", starts_if=f"{PARKED} or {has_lasted(FEW_FAIL, 5)}"),
    "ChangesUnsaved": of_namespace(
        "worker_unsaved_seconds", f">= {executors.UNSAVED_S:g}", "executor"
    ),
    # The counter also covers a failure whose event the cluster's format cannot store yet.
    "StopFailed": Fault(
        f"{hold('stop_failed').expr} or sum by (job, cluster, namespace)"
        f" (increase({P}stops_failed_total[{executors.RECENT_MINUTES}m])) > 0"
    ),
    "ShardsWaiting": of_namespace("shards_waiting", "> 0", "reason"),
    "Blocked": of_namespace(
        f'balance_blocked{{reason=~"{"|".join(balancing.LASTING_BLOCKS)}"}}', "== 1", "reason"
    ),
}

# `* 1` drops the two metrics' names, which `count_over_time` would reject as duplicates.
DIVERGED = f"({P}state_has_diverged == 1 or {P}state_is_outvoted == 1) * 1"
CERTIFICATE_ENDS = (
    f"({P}raft_certificate_left_seconds < 7 * 86400"
    f" or {P}api_certificate_left_seconds < 7 * 86400) * 1"
)
NEAR_LIMIT = (
    f"{P}watch_waiters / {P}watch_waiters_max > 0.8"
    f" or {P}http_connections / {P}http_connections_max > 0.8"
    f" or (process_open_fds / process_max_fds > 0.8 and on (job, cluster, instance) {P}build_info)"
)
LEFT_OUT = (
    f"max by (job, cluster) ({P}namespaces_unlisted) > 0"
    f" or {of_namespace('executors_unlisted', '> 0').expr}"
)
LEASE_LOW = f"min by (job, cluster, namespace) ({P}lease_left_min_ratio) < 0.4"
UNEVEN = (
    f"{of_namespace('fleet_spread_gap_ratio', '> 0.3').expr}"
    f" unless {of_namespace('balance_paused', '== 1').expr}"
)

# The alerts without a condition: their severity, minutes and fault.
OTHER_ALERTS = {
    "PeerUnlinked": ("ticket", 5, of_node(f"{P}raft_peers_connected < {P}raft_members - 1")),
    "NodeBehind": ("ticket", 1, of_node(f"{P}raft_leader_contact_seconds > 10")),
    "Quarantined": ("ticket", 2, of_node(f"{P}raft_is_quarantined == 1")),
    "DiskFault": ("page", 1, of_node(f"{P}raft_disk_fault == 1")),
    "Diverged": ("page", 1, of_node(DIVERGED)),
    "CertificateEnds": ("ticket", 10, of_node(CERTIFICATE_ENDS)),
    "NearLimit": ("ticket", 5, of_node(NEAR_LIMIT)),
    "SeriesLeftOut": ("ticket", 15, Fault(LEFT_OUT)),
    "DoubleOwned": ("page", 0, of_namespace("shards_double_owned", "> 0")),
    "HeartbeatsLate": ("ticket", 2, Fault(LEASE_LOW)),
    "BlockedByFloor": ("ticket", 15, of_namespace('balance_blocked{reason="floor"}', "== 1")),
    "Uneven": ("ticket", 120, Fault(UNEVEN)),
}

GENERATED = OTHER_ALERTS | {
    alert.name: (alert.severity, alert.for_minutes, FAULTS.get(alert.name, hold(condition.kind)))
    for condition in CONDITIONS
    if (alert := condition.alert) and (alert.reads_hold or alert.name in FAULTS)
}


def expression(name: str, severity: str, minutes: int, fault: Fault) -> list[str]:
    """The lines of a rule's expression."""
    in_long_gap = f"last_over_time(({fault.expr})[5m:5s])"
    in_gap = in_long_gap if severity == "ticket" else f"last_over_time(({fault.expr})[90s:1s])"
    if not (minutes or fault.starts_if):
        return [in_gap]
    alerts = f'ALERTS{{alertname="{ALERT_PREFIX}{name}",alertstate="firing"}}'
    while_firing = f"  and on (job, cluster, {fault.labels}) {alerts}"
    starts_if = fault.starts_if or has_lasted(fault.timed_by or fault.expr, minutes)
    lines = [f"({fault.expr})", f"  and ({starts_if})", f"or {in_gap}", while_firing]
    if severity == "page" and fault.labels == "namespace":
        # A new leader can take minutes to see the fault again, as with starts that time out.
        after_election = f"  and on (job, cluster) changes({P}raft_term[5m]) > 0"
        lines += [f"or {in_long_gap}", while_firing, after_election]
    return lines


def with_generated_rules(text: str) -> str:
    """Replace the lines between the name and the annotations of each generated alert."""
    for name, (severity, minutes, fault) in GENERATED.items():
        lines = [f"# Waits {minutes} min."] if minutes else []
        lines += ["expr: |-", *(f"  {line}" for line in expression(name, severity, minutes, fault))]
        lines += [f"labels: {{ severity: {severity} }}"]
        rule = re.search(rf"alert: {ALERT_PREFIX}{name}\n(.*?) +annotations:", text, re.DOTALL)
        body = "".join(f"        {line}\n" for line in lines)
        text = text[: rule.start(1)] + body + text[rule.end(1) :]
    return text
