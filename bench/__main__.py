"""Runs a benchmark: `python -m bench NAME [OPTIONS]`. Each lists its options with `--help`."""

import argparse
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Final

COMMANDS: Final = {
    "all": ("bench.suite", "run the benchmarks below, and update bench/README.md"),
    "compare": ("bench.compare.command", "the core operations, compared with an earlier commit"),
    "load": (
        "bench.load.command",
        "job delay under changing load, compared with locks and a queue",
    ),
    "day": ("bench.day.command", "balance over recorded days, compared with other methods"),
    "balance": ("bench.balance.command", "balance on constant loads, compared with other methods"),
    "meter": ("bench.meter.command", "the accuracy of measured loads, compared with wall time"),
    "tenants": ("bench.tenants.command", "a task per tenant, compared with database locks"),
    "jobs": ("bench.jobs.command", "scheduled jobs, compared with APScheduler and Celery beat"),
    "commands": ("bench.commands", "`shardctl run` under faults, compared with `etcdctl lock`"),
    "fleet": ("bench.fleet", "recovery with the default policy, in virtual time"),
    "incidents": ("bench.incidents", "working time lost in incidents, compared with hashing"),
    "errors": ("bench.errors.command", "failed web requests in incidents, compared with hashing"),
    "skew": ("bench.skew.command", "slow web requests with hot keys, compared with hashing"),
    "memory": ("bench.memory.command", "kills for memory, with and without `memory_limit=`"),
    "failover": ("bench.failover", "the outage after the leader or an executor is lost"),
    "handoff": ("bench.handoff", "a planned move, compared with etcd"),
    "deploys": ("bench.deploys", "starts per tenant in a deploy, compared with consistent hashing"),
    "drains": ("bench.drains", "failed starts in a drain with a shared database, in virtual time"),
    "heartbeats": ("bench.heartbeats", "heartbeats per CPU second, compared with etcd and Redis"),
    "writes": ("bench.writes", "replicated writes, compared with etcd"),
    "routers": ("bench.routers", "how fast a change reaches all routers, compared with etcd"),
    "calls": ("bench.calls.command", "typed calls, compared with Redis, gRPC and PostgreSQL"),
    "batches": ("bench.batches.command", "`call_many`, compared with grouping keys by hand"),
    "fanout": ("bench.fanout", "the cost of a new key with many routers or executors"),
    "scale": ("bench.scale", "bulk work and memory with up to a million shards"),
    "wakes": ("bench.wakes.command", "a million sleeping keys, and many that wake at once"),
    "leader": ("bench.leader.command", "an old, busy cluster, and 1,000 idle namespaces"),
    "capacity": ("bench.capacity.command", "the nodes' CPU at rest, and the largest fleet"),
    "web": ("bench.web.command", "the ASGI middleware, compared with Redis and PostgreSQL"),
    "stored": ("bench.web.stored", "`SqlStore` with ever new keys, compared with Redis"),
    "values": ("bench.values", "a stored value's checks, compared with its serialisation"),
}
"""The module and summary of each command. Modules are imported on use: some need extras."""


def main(argv: Sequence[str]) -> int:
    """Pass the options to the named command and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        epilog="\n".join(f"{name:11} {summary}" for name, (_, summary) in COMMANDS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", choices=COMMANDS, metavar="NAME", help="listed below")
    module, _ = COMMANDS[parser.parse_args(argv[:1]).name]
    return int(import_module(module).main(argv[1:]))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
