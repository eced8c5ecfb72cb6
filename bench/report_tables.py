"""Selects and labels the results shown in docs/benchmarks.md.

A table line is a label followed by references: `BENCH:ROW` for our value, or `BENCH:ROW:peer` for
the value of the system it was compared with.
"""

from collections.abc import Mapping
from typing import Final

from tests.rig.results import Table


def _grid(corner: str, columns: Mapping[str, str], lines: Mapping[str, str]) -> Table:
    """Build a table by filling each column's template with the words of each line's value."""
    cells = [
        [label, *(template.format(*words.split()) for template in columns.values())]
        for label, words in lines.items()
    ]
    return Table([corner, *columns], cells)


TABLES: Final = {
    "peers": _grid(
        "",
        {"Coordinator": "peers:{}", "Peer": "peers:{}:peer"},
        {
            "Heartbeats per CPU second, vs etcd (HTTP)": "heartbeats_per_core_s_etcd_http",
            "The same, vs etcd (gRPC)": "heartbeats_per_core_s_etcd_grpc",
            "The same, vs Redis": "heartbeats_per_core_s_redis",
            "The same with loads in one heartbeat of five, vs Redis": "at_rest_per_core_s_redis",
            "Time to notify 1,000 routers, vs etcd watches": "routers_know_etcd_http",
            "Time to move a shard, vs etcd": "move_etcd_http",
        },
    ),
    "writes": _grid(
        "HTTP writes",
        {
            "Journal": "writes:http_{}_journal_{}",
            "In memory": "writes:http_{}_memory_{}",
            "etcd": "writes:http_{}_journal_{}:peer",
        },
        {
            "1 connection, p50": "write_latency_p50 1",
            "1 connection, p99": "write_latency_p99 1",
            "64 connections, p99": "write_latency_p99 64",
            "64 connections, throughput": "writes_per_s 64",
            "256 connections, throughput": "writes_per_s 256",
        },
    ),
    "failover": _grid(
        "",
        {"Median": "{}_p50", "Maximum": "{}_max"},
        {
            "Write outage after the leader is killed": "failover:failover",
            "Write outage after the leader freezes": "failover-silent:failover",
            "Shard unavailable during a planned move": "moves:pause",
        },
    ),
    "fanout": _grid(
        "Long-polling routers",
        {"1,000": "fanout-1000:{}", "8,000": "fanout:{}", "10,000": "fanout-10000:{}"},
        {
            "Time until all see a change, median": "last_router_knows",
            "The same after the leader is killed": "all_know_after_leader_kill",
            "Size of one change": "bytes_per_change",
        },
    ),
    "idle": _grid(
        "CPU at rest",
        {"Result": "idle:{}"},
        {"Leader": "leader", "Follower": "follower"},
    ),
    "capacity": _grid(
        "",
        {"Result": "{}"},
        {
            "Executors admitted": "capacity:held",
            "Leader at that size": "capacity:leader",
            "Leases lost while growing": "capacity:lost",
            "Leases lost when that leader is killed": "capacity:lost_after_election",
            "Most executors without a lost lease, with refusals turned off": "capacity-all:held",
        },
    ),
    "scale": _grid(
        "1,000 executors",
        {
            "100,000 shards": "scale:{}_open_100000_on_1000",
            "1,000,000 shards": "scale:{}_open_1000000_on_1000",
        },
        {
            "Fetch the full routing table": "whole_table_took",
            "Catch up an empty node": "catch_up_took",
            "Restart from the journal": "restart_took",
            "1 executor lost: lease expiry to reassignment": "loss_of_one_reassigned_after_expiry",
        },
    ),
    "recovery": _grid(
        "",
        {"Result": "{}"},
        {
            "1,000,000 shards, 100 of 1,000 executors lost: expiry until all new owners know": (
                "scale-recovery:loss_of_a_tenth_notified_after_expiry"
            ),
            "1,000,000 shards: first placement, from the first join": "scale-recovery:place_took",
            "1,000,000 shards: peak memory of a node": "scale-recovery:memory_max",
        },
    ),
    "stalls": _grid(
        "",
        {
            "Longest stall": "scale-recovery:{}_lag_max",
            "Elections": "scale-recovery:{}_elections",
        },
        {
            "Create a fixed namespace of 1,000,000 shards": "create",
            "Announced restart with 50,000 shards": "announced_restart",
            "Inherit 50,000 shards after a crash": "inherit",
            "Cancel a reservation of 50,000 shards": "cancel_reservation",
        },
    ),
}
"""Table layouts by section name. The fleet benchmark supplies its own table."""
