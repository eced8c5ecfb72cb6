"""Input series that trigger each Prometheus alert. test_alerts.py feeds them to promtool.

`SCENARIOS` has one entry per rule of configs/prometheus/alerts.yml. The series describe a node "n1"
or a namespace "orders".

The values only have to satisfy the rule's expression, and several are just past its threshold. A
selector is the labels of an input series, and `*_LABELS` are the same labels on the alert.
"""

from dataclasses import dataclass, field
from typing import Final

from coordinator.metrics.definitions import PREFIX

P: Final = PREFIX
"""The prefix of every metric name, abbreviated to keep each series on one line."""
ORDERS_SELECTOR: Final = '{namespace="orders"}'


@dataclass(frozen=True)
class Scenario:
    """Series that make an alert fire at an exact time."""

    fires_after_minutes: int
    """The rule's wait, plus the time needed to compute a rate."""
    constant: dict[str, float] = field(default_factory=dict)
    """The value of each series that does not change."""
    increase_per_minute: dict[str, float] = field(default_factory=dict)
    labels: dict[str, str] = field(default_factory=dict)
    """The labels that the firing alert must have, besides its name and severity."""


def histogram(name: str, duration_s: float, labels: str = "") -> dict[str, float]:
    """Bucket increases per minute for one observation a second, each of `duration_s` seconds.

    `labels` is put before each bucket's label `le`, so it must end in a comma.
    """
    bounds_s = (0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
    lines = {
        f'{P}{name}_bucket{{{labels}le="{bound_s}"}}': 60.0 if duration_s <= bound_s else 0.0
        for bound_s in bounds_s
    }
    return {**lines, f'{P}{name}_bucket{{{labels}le="+Inf"}}': 60.0}


ORDERS_LABELS: Final = {"namespace": "orders"}
N1_LABELS: Final = {"instance": "n1"}
N1_SELECTOR: Final = '{instance="n1"}'


def hold(kind: str, fires_after_minutes: int) -> Scenario:
    series = f'{P}hold{{namespace="orders",kind="{kind}"}}'
    return Scenario(fires_after_minutes, constant={series: 1}, labels=ORDERS_LABELS)


SCENARIOS: Final = {
    "NoLeader": Scenario(
        fires_after_minutes=1,
        constant={f"{P}raft_is_leader{N1_SELECTOR}": 0, f'{P}raft_is_leader{{instance="n2"}}': 0},
    ),
    "NodeDown": Scenario(
        fires_after_minutes=2,
        constant={'up{job="shard-coordinator",instance="n1"}': 0},
        labels={"job": "shard-coordinator", **N1_LABELS},
    ),
    "QuorumAtRisk": Scenario(
        fires_after_minutes=10,
        constant={
            f"{P}raft_has_quorum{N1_SELECTOR}": 1,
            f'{P}raft_has_quorum{{instance="n2"}}': 1,
            f"{P}raft_members{N1_SELECTOR}": 3,
            f'{P}raft_members{{instance="n2"}}': 3,
        },
    ),
    "LeaderFlapping": Scenario(
        fires_after_minutes=7,
        increase_per_minute={f"{P}raft_leader_changes_total{N1_SELECTOR}": 0.5},
    ),
    "PeerUnlinked": Scenario(
        fires_after_minutes=5,
        constant={f"{P}raft_peers_connected{N1_SELECTOR}": 1, f"{P}raft_members{N1_SELECTOR}": 3},
        labels=N1_LABELS,
    ),
    "NodeBehind": Scenario(
        fires_after_minutes=1,
        constant={f"{P}raft_leader_contact_seconds{N1_SELECTOR}": 11},
        labels=N1_LABELS,
    ),
    "Quarantined": Scenario(
        fires_after_minutes=2,
        constant={f"{P}raft_is_quarantined{N1_SELECTOR}": 1},
        labels=N1_LABELS,
    ),
    "DiskFault": Scenario(
        fires_after_minutes=1, constant={f"{P}raft_disk_fault{N1_SELECTOR}": 1}, labels=N1_LABELS
    ),
    "Diverged": Scenario(
        fires_after_minutes=1, constant={f"{P}state_has_diverged{N1_SELECTOR}": 1}, labels=N1_LABELS
    ),
    "CertificateEnds": Scenario(
        fires_after_minutes=10,
        constant={f"{P}raft_certificate_left_seconds{N1_SELECTOR}": 6.9 * 86_400},
        labels=N1_LABELS,
    ),
    "LoopLate": Scenario(
        fires_after_minutes=11,
        increase_per_minute=histogram("loop_lag_seconds", duration_s=0.5, labels='instance="n1",'),
        labels=N1_LABELS,
    ),
    "CpuHeadroomLow": Scenario(
        fires_after_minutes=11,
        constant={
            f"{P}cpu_limit_cores{N1_SELECTOR}": 1,
            f'{P}cpu_limit_cores{{instance="n2"}}': 0.1,
        },
        increase_per_minute={f"process_cpu_seconds_total{N1_SELECTOR}": 30},
    ),
    "DiskSlow": Scenario(
        fires_after_minutes=11,
        increase_per_minute=histogram("raft_sync_seconds", duration_s=0.5, labels='instance="n1",'),
        labels=N1_LABELS,
    ),
    "CommitsSlow": Scenario(
        fires_after_minutes=11,
        increase_per_minute=histogram(
            "raft_commit_seconds", duration_s=1.0, labels='instance="n1",'
        ),
        labels=N1_LABELS,
    ),
    "NearLimit": Scenario(
        fires_after_minutes=5,
        constant={
            f"{P}watch_waiters{N1_SELECTOR}": 8_001,
            f"{P}watch_waiters_max{N1_SELECTOR}": 10_000,
        },
        labels=N1_LABELS,
    ),
    "RequestsFailing": Scenario(
        fires_after_minutes=4,
        increase_per_minute={
            f'{P}http_requests_total{{instance="n1",route="/v1/cluster",code="200"}}': 97,
            f'{P}http_requests_total{{instance="n1",route="/v1/cluster",code="503"}}': 3,
        },
        labels=N1_LABELS,
    ),
    "HeartbeatsRefused": Scenario(
        fires_after_minutes=11,
        increase_per_minute={
            f'{P}heartbeats_total{{outcome="ok"}}': 90,
            f'{P}heartbeats_total{{outcome="incarnation_closed"}}': 10,
        },
    ),
    "TurnedAway": Scenario(
        fires_after_minutes=15,
        increase_per_minute={f'{P}http_turned_away_total{{reason="rate"}}': 31},
        labels={"reason": "rate"},
    ),
    "ErrorsLogged": Scenario(
        fires_after_minutes=1,
        increase_per_minute={f'{P}log_lines_total{{instance="n1",level="error"}}': 1},
        labels=N1_LABELS,
    ),
    "VersionsMixed": Scenario(
        fires_after_minutes=120,
        constant={f'{P}build_info{{version="0.1.0"}}': 1, f'{P}build_info{{version="0.2.0"}}': 1},
    ),
    "SeriesLeftOut": Scenario(
        fires_after_minutes=15, constant={f"{P}namespaces_unlisted{N1_SELECTOR}": 3}
    ),
    "DoubleOwned": Scenario(
        fires_after_minutes=0,
        constant={f"{P}shards_double_owned{ORDERS_SELECTOR}": 1},
        labels=ORDERS_LABELS,
    ),
    "StopFailed": Scenario(
        fires_after_minutes=1,
        increase_per_minute={f"{P}stops_failed_total{ORDERS_SELECTOR}": 1},
        labels=ORDERS_LABELS,
    ),
    "HeldAstray": hold("stray", fires_after_minutes=2),
    "Unassigned": hold("unassigned", fires_after_minutes=1),
    "ImportUnmatched": hold("import_unmatched", fires_after_minutes=1),
    "ShardsFailing": hold("failing", fires_after_minutes=1),
    "JobsFailing": hold("jobs_failing", fires_after_minutes=5),
    "WorkRunsLong": hold("long_job", fires_after_minutes=0),
    "StartSlow": hold("slow_start", fires_after_minutes=0),
    "JobsLate": hold("jobs_late", fires_after_minutes=5),
    "WakesLate": hold("wakes_late", fires_after_minutes=5),
    "MessagesOverdue": hold("messages_overdue", fires_after_minutes=5),
    "MessagesDead": hold("messages_dead", fires_after_minutes=1),
    "ExecutorWarning": hold("executor_warning", fires_after_minutes=5),
    "MassFailure": Scenario(
        fires_after_minutes=0,
        constant={f"{P}mass_failure{ORDERS_SELECTOR}": 1},
        labels=ORDERS_LABELS,
    ),
    "ExecutorsLost": hold("executors_lost", fires_after_minutes=0),
    "HeartbeatsLate": Scenario(
        fires_after_minutes=2,
        constant={f"{P}lease_left_min_ratio{ORDERS_SELECTOR}": 0.39},
        labels=ORDERS_LABELS,
    ),
    "HandoffStuck": hold("handoff_stuck", fires_after_minutes=0),
    "Poison": hold("parked", fires_after_minutes=0),
    "DrainLeftOver": Scenario(
        fires_after_minutes=24 * 60,
        constant={f"{P}drains{ORDERS_SELECTOR}": 1},
        labels=ORDERS_LABELS,
    ),
    "WorkersUnreachable": Scenario(
        fires_after_minutes=0,
        constant={
            f'{P}workers_unreachable{{namespace="orders",host="web-c",from_hosts="web-a",'
            'addresses="10.0.0.3:7100"}': 1
        },
        labels=ORDERS_LABELS
        | {"host": "web-c", "from_hosts": "web-a", "addresses": "10.0.0.3:7100"},
    ),
    "WorkerRequestsFailing": Scenario(
        fires_after_minutes=4,
        increase_per_minute={
            f'{P}worker_requests_total{{namespace="orders",handled="local"}}': 40,
            f'{P}worker_requests_total{{namespace="orders",handled="forwarded"}}': 50,
            f'{P}worker_errors_total{{namespace="orders",cause="timeout"}}': 1,
            f'{P}worker_errors_total{{namespace="orders",cause="invalid_key"}}': 30,
        },
        labels=ORDERS_LABELS | {"cause": "timeout"},
    ),
    "StoreFailing": hold("store_failing", fires_after_minutes=1),
    "ExecutorUnhealthy": hold("unhealthy", fires_after_minutes=1),
    "ChangesUnsaved": Scenario(
        fires_after_minutes=1,
        increase_per_minute={f'{P}worker_unsaved_seconds{{namespace="orders",executor="e1"}}': 60},
        labels=ORDERS_LABELS | {"executor": "e1"},
    ),
    "StartsFailing": hold("starts_failing", fires_after_minutes=5),
    "ExecutorBackedOff": hold("backed_off", fires_after_minutes=10),
    "ShardsWaiting": Scenario(
        fires_after_minutes=2,
        constant={f'{P}shards_waiting{{namespace="orders",reason="pool"}}': 3},
        labels=ORDERS_LABELS | {"reason": "pool"},
    ),
    "ShardsMisplaced": hold("misplaced", fires_after_minutes=15),
    "BalanceSkipped": hold("skipped", fires_after_minutes=15),
    "BlockedByFloor": Scenario(
        fires_after_minutes=15,
        constant={f'{P}balance_blocked{{namespace="orders",reason="floor"}}': 1},
        labels=ORDERS_LABELS,
    ),
    "Blocked": Scenario(
        fires_after_minutes=30,
        constant={f'{P}balance_blocked{{namespace="orders",reason="pinned"}}': 1},
        labels={**ORDERS_LABELS, "reason": "pinned"},
    ),
    "CapacityShort": hold("capacity", fires_after_minutes=15),
    "ExecutorsSaturated": hold("saturated", fires_after_minutes=15),
    "Uneven": Scenario(
        fires_after_minutes=120,
        constant={
            f"{P}fleet_spread_gap_ratio{ORDERS_SELECTOR}": 0.31,
            f"{P}balance_paused{ORDERS_SELECTOR}": 0,
        },
        labels=ORDERS_LABELS,
    ),
    "PauseLeftOver": Scenario(
        fires_after_minutes=8 * 60,
        constant={f"{P}balance_paused{ORDERS_SELECTOR}": 1},
        labels=ORDERS_LABELS,
    ),
    "PlanOverrun": Scenario(
        fires_after_minutes=16,
        increase_per_minute=histogram(
            "plan_seconds", duration_s=10.0, labels='namespace="orders",'
        ),
        labels=ORDERS_LABELS,
    ),
}
