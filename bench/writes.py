"""Compares replicated writes on the coordinator and on etcd. Both sync to disk.

A write to the coordinator pins a shard to its current owner, which appends one log entry and moves
nothing. A write to etcd stores a value about as large as a shard's assignment. etcd is measured
through gRPC and through its JSON gateway, whose client takes less CPU from the servers.

Each caller sends one write after another to the leader. For each number of callers, the table
shows the writes per second and the 99th percentile of their latency.
"""

import contextlib
import json
import random
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from bench.baselines import etcd, etcd_grpc
from bench.baselines.installed import ETCD
from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.closed_loop import SendRequest, run_closed_loop
from bench.namespaces import NAMESPACE_PATH, create_idle_executors
from bench.samples import Samples
from tests.rig.nodes import running_nodes
from tests.rig.raw_http import RawHttpClient
from tests.rig.results import percentile

CALLER_COUNT_BY_LABEL: Final = {"1 caller": 1, "64 callers": 64, "256 callers": 256}
KEY_COUNT: Final = 256
TIMEOUT_S: Final = 30.0
ETCD_KEYS: Final = [f"/shards/{key}" for key in range(KEY_COUNT)]
ETCD_VALUE: Final = {"owner": "executor-17", "epoch": 1_829_347_823_616}


class Write(NamedTuple):
    """A POST request."""

    path: str
    json_body: bytes


Connect = Callable[[], contextlib.AbstractAsyncContextManager[SendRequest]]
"""Opens a connection to the leader. Its writes cycle through `KEY_COUNT` keys."""


@contextlib.asynccontextmanager
async def running_coordinator(folder: Path) -> AsyncIterator[Connect]:
    """Run three nodes whose shards belong to executors that send no further requests."""
    async with running_nodes(folder, has_journal=True) as nodes:
        executors = await create_idle_executors(nodes, executor_count=64, shards_each=100)
        pins: list[Write] = []
        for executor in executors:
            body = json.dumps({"executor": executor.name}).encode()
            owned_keys = list(executor.epoch_by_shard)
            pins += [Write(f"{NAMESPACE_PATH}/shards/{key}/pin", body) for key in owned_keys]
        leader = await nodes.wait_for_leader()
        yield partial(
            connect_http, nodes.api_urls[leader], random.Random(1).sample(pins, KEY_COUNT)
        )


@contextlib.asynccontextmanager
async def running_etcd_gateway(folder: Path) -> AsyncIterator[Connect]:
    """Run three etcd nodes, and write through the JSON gateway."""
    bodies = [etcd.put_body(key, ETCD_VALUE) for key in ETCD_KEYS]
    puts = [Write("/v3/kv/put", json.dumps(body).encode()) for body in bodies]
    async with etcd.running_cluster(folder) as cluster:
        yield partial(connect_http, cluster.leader_url, puts)


@contextlib.asynccontextmanager
async def running_etcd_grpc(folder: Path) -> AsyncIterator[Connect]:
    """Run three etcd nodes. As is usual with gRPC, all callers share one channel."""
    from grpc.aio import insecure_channel  # grpcio is optional

    puts = [etcd_grpc.encode_put(key, ETCD_VALUE) for key in ETCD_KEYS]
    async with (
        etcd.running_cluster(folder) as cluster,
        insecure_channel(cluster.leader_url.removeprefix("http://")) as channel,
    ):
        put = channel.unary_unary(etcd_grpc.PUT_METHOD)

        async def send(request_number: int) -> None:
            await put(puts[request_number % KEY_COUNT], timeout=TIMEOUT_S)

        yield lambda: contextlib.nullcontext(send)


@contextlib.asynccontextmanager
async def connect_http(url: str, writes: Sequence[Write]) -> AsyncIterator[SendRequest]:
    """Yield a caller with a connection of its own."""
    # A client uses its random generator to choose a URL, and here there is only one.
    with contextlib.closing(RawHttpClient([url], random.Random(1))) as client:
        yield partial(send_write, client, writes)


async def send_write(client: RawHttpClient, writes: Sequence[Write], request_number: int) -> None:
    path, body = writes[request_number % len(writes)]
    status, content = await client.request("POST", path, body, timeout_s=TIMEOUT_S)
    if status != 200:
        raise RuntimeError(f"POST {path}: {status} {content[:300]!r}")


async def time_writes(connect: Connect, caller_count: int, duration_s: float) -> list[float]:
    """Let each caller send one write after another. Return the sorted latencies in seconds."""
    async with contextlib.AsyncExitStack() as stack:
        senders = [await stack.enter_async_context(connect()) for _ in range(caller_count)]
        return await run_closed_loop(senders, duration_s)


async def measure(root: Path, rounds: int, duration_s: float) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    etcd_note = ETCD.caption_note()
    systems = {"Coordinator": running_coordinator}
    if ETCD.is_installed:
        if find_spec("grpc") is None:
            etcd_note += " gRPC is skipped: install grpcio (`pip install '.[bench]'`)."
        else:
            systems[etcd_grpc.COLUMN] = running_etcd_grpc
        systems[etcd.COLUMN] = running_etcd_gateway
    samples = Samples()
    for _ in range(rounds):
        for name, running_system in systems.items():
            async with running_system(create_round_folder(root)) as connect:
                for label, caller_count in CALLER_COUNT_BY_LABEL.items():
                    latencies_s = await time_writes(connect, caller_count, duration_s)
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
