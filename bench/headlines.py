"""The ratios that `python -m bench` prints at the end. `--quick` runs only their benchmarks."""

from collections.abc import Iterable, Mapping
from typing import Final

from bench.report import Run
from tests.rig.results import Table, shown

HEADLINES: Final = {
    "scale-recovery": {
        "loss_of_a_tenth_told_after_expiry": "Failover of a tenth of the executors",
        "place_took": "First placement",
    },
    "api": {
        "heartbeats_100_json_forwarded_3_nodes": "Heartbeats via a follower",
        "lookups_linearizable_forwarded_3_nodes": "Linearizable lookups via a follower",
    },
    "idle": {"leader": "Leader CPU at rest"},
    "peers": {"at_rest_per_core_s_redis": "Heartbeats of a fleet at rest"},
    "consensus": {
        "http_writes_per_s_journal_64": "Durable writes, 64 connections",
        "http_writes_per_s_journal_256": "Durable writes, 256 connections",
        "writes_per_s_at_2000": "Raft throughput",
    },
    "lookups": {"first_lookups_per_s": "First lookups of new keys"},
}
"""Labels by benchmark and row."""


def headline_table(names: Iterable[str], runs: Mapping[str, Run]) -> Table:
    """Return the headline ratios of the named benchmarks. Above 1, the coordinator is better."""
    lines = []
    for name in names:
        for row_name, label in HEADLINES.get(name, {}).items():
            row = runs[name].rows.get(row_name) if name in runs else None
            if row is None or row.ratio is None:
                lines.append([label, "", "not measured"])
            else:
                lines.append([label, row.peer or "", shown(row.ratio, "")])
    return Table(["", "Compared with", "Ratio (above 1 is better)"], lines)
