"""Compares replicated writes over HTTP on the coordinator and on etcd. Both sync to disk.

A write to the coordinator pins a shard to its current owner, which appends one log entry and moves
nothing. A write to etcd goes through its JSON gateway, and stores a value about as large as a
shard's assignment.

Each connection sends one write after another to the leader. For each number of connections, the
table shows the writes per second and the 99th percentile of their latency.
"""

import contextlib
import json
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.baselines import etcd
from bench.baselines.installed import ETCD
from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.closed_loop import run_closed_loop
from bench.namespaces import NAMESPACE_PATH, create_idle_executors
from bench.samples import Samples
from tests.rig.nodes import running_nodes
from tests.rig.raw_http import RawHttpClient
from tests.rig.results import percentile

CONNECTION_COUNT_BY_LABEL: Final = {"1 connection": 1, "64 connections": 64, "256 connections": 256}
KEY_COUNT: Final = 256
TIMEOUT_S: Final = 30.0


class Write(NamedTuple):
    """A POST request."""

    path: str
    json_body: bytes


@dataclass(frozen=True, slots=True)
class Workload:
    """Where to write, and one write for each of `KEY_COUNT` keys. Clients cycle through them."""

    leader_url: str
    writes: list[Write]


@contextlib.asynccontextmanager
async def running_coordinator(folder: Path) -> AsyncIterator[Workload]:
    """Run three nodes whose shards belong to executors that send no further requests."""
    async with running_nodes(folder, has_journal=True) as nodes:
        executors = await create_idle_executors(nodes, executor_count=64, shards_each=100)
        pins: list[Write] = []
        for executor in executors:
            body = json.dumps({"executor": executor.name}).encode()
            owned_keys = list(executor.epoch_by_shard)
            pins += [Write(f"{NAMESPACE_PATH}/shards/{key}/pin", body) for key in owned_keys]
        leader = await nodes.wait_for_leader()
        yield Workload(nodes.api_urls[leader], writes=random.Random(1).sample(pins, KEY_COUNT))


@contextlib.asynccontextmanager
async def running_etcd(folder: Path) -> AsyncIterator[Workload]:
    """Run three etcd nodes. Every write stores the same made-up assignment."""
    assignment = {"owner": "executor-17", "epoch": 1_829_347_823_616}
    bodies = [etcd.put_body(f"/shards/{key}", assignment) for key in range(KEY_COUNT)]
    puts = [Write("/v3/kv/put", json.dumps(body).encode()) for body in bodies]
    async with etcd.running_cluster(folder) as cluster:
        yield Workload(cluster.leader_url, puts)


async def send_write(client: RawHttpClient, writes: Sequence[Write], request_number: int) -> None:
    path, body = writes[request_number % len(writes)]
    status, content = await client.request("POST", path, body, timeout_s=TIMEOUT_S)
    if status != 200:
        raise RuntimeError(f"POST {path}: {status} {content[:300]!r}")


async def time_writes(workload: Workload, connection_count: int, duration_s: float) -> list[float]:
    """Send one write after another on each connection. Return the sorted latencies in seconds."""
    # A client uses its random generator to choose a URL, and here there is only one.
    clients = [
        RawHttpClient([workload.leader_url], random.Random(1)) for _ in range(connection_count)
    ]
    senders = [partial(send_write, client, workload.writes) for client in clients]
    try:
        return await run_closed_loop(senders, duration_s)
    finally:
        for client in clients:
            client.close()


async def measure(root: Path, rounds: int, duration_s: float) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    etcd_note = ETCD.caption_note()
    systems = {"Coordinator": running_coordinator}
    if ETCD.is_installed:
        systems["etcd"] = running_etcd
    samples = Samples()
    for _ in range(rounds):
        for name, running_system in systems.items():
            async with running_system(create_round_folder(root)) as workload:
                for label, connection_count in CONNECTION_COUNT_BY_LABEL.items():
                    latencies_s = await time_writes(workload, connection_count, duration_s)
                    samples.add(f"{label}: writes per second", name, len(latencies_s) / duration_s)
                    samples.add(f"{label}: p99", name, percentile(latencies_s, 0.99), "s")
    return Result({"writes": samples.to_table()}, notes=[etcd_note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("writes", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--seconds", type=positive_int, default=2, help="per measurement (default 2)"
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.seconds), as_json=args.json)
