"""Compares replicated writes over HTTP on the coordinator and on etcd. Both sync to disk.

A write to the coordinator pins a shard to its current owner, which appends one log entry and moves
nothing. A write to etcd goes through its JSON gateway, and stores a value about as large as a
shard's assignment.
"""

import contextlib
import json
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds, make_parser, new_folder, positive, run_benchmark
from bench.closed_loop import run_clients
from bench.namespaces import PATH, create_idle_executors
from bench.peers import etcd
from bench.peers.installed import ETCD
from bench.samples import Samples
from tests.rig.nodes import running_nodes
from tests.rig.raw_http import Client
from tests.rig.results import percentile

CONNECTIONS: Final = {"1 connection": 1, "64 connections": 64, "256 connections": 256}
KEY_COUNT: Final = 256
TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Target:
    """A leader, and the path and JSON body of one write for each key."""

    url: str
    writes: list[tuple[str, object]]


@contextlib.asynccontextmanager
async def on_coordinator(folder: Path) -> AsyncIterator[Target]:
    """Yield pins for `KEY_COUNT` shards, whose executors send no heartbeats meanwhile."""
    async with running_nodes(folder, has_journal=True) as nodes:
        executors = await create_idle_executors(nodes, executor_count=64, shards_each=100)
        pins: list[tuple[str, object]] = [
            (f"{PATH}/shards/{key}/pin", {"executor": executor.name})
            for executor in executors
            for key in executor.epochs
        ]
        yield Target(
            nodes.api_urls[await nodes.wait_for_leader()], random.Random(1).sample(pins, KEY_COUNT)
        )


@contextlib.asynccontextmanager
async def on_etcd(folder: Path) -> AsyncIterator[Target]:
    assignment = {"owner": "executor-17", "epoch": 1_829_347_823_616}
    async with etcd.running_cluster(folder) as cluster:
        bodies = [etcd.put_body(f"/shards/{key}", assignment) for key in range(KEY_COUNT)]
        yield Target(cluster.leader_url, [("/v3/kv/put", body) for body in bodies])


async def send_write(client: Client, writes: Sequence[tuple[str, bytes]], number: int) -> None:
    path, body = writes[number % len(writes)]
    status, content = await client.request("POST", path, body, timeout_s=TIMEOUT_S)
    if status != 200:
        raise RuntimeError(f"POST {path}: {status} {content[:300]!r}")


async def write_latencies(target: Target, connection_count: int, seconds: float) -> list[float]:
    """Send one write after another on each connection, and return the sorted latencies."""
    writes = [(path, json.dumps(body).encode()) for path, body in target.writes]
    clients = [Client([target.url], random.Random(1)) for _ in range(connection_count)]
    try:
        return await run_clients(
            [partial(send_write, client, writes) for client in clients], seconds
        )
    finally:
        for client in clients:
            client.close()


async def measure(root: Path, rounds: int, seconds: float) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    systems, note = {"Coordinator": on_coordinator}, ETCD.describe()
    if ETCD.is_installed:
        systems["etcd"] = on_etcd
    samples = Samples()
    for _ in range(rounds):
        for name, start in systems.items():
            async with start(new_folder(root)) as target:
                for label, connection_count in CONNECTIONS.items():
                    latencies = await write_latencies(target, connection_count, seconds)
                    samples.add(f"{label}: writes per second", name, len(latencies) / seconds)
                    samples.add(f"{label}: p99", name, percentile(latencies, 0.99), "s")
    return Result({"writes": samples.table()}, notes=[note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("writes", __doc__)
    add_rounds(parser)
    parser.add_argument("--seconds", type=positive, default=2, help="per measurement (default 2)")
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.seconds), as_json=args.json)
