"""Compares replicated writes on the coordinator and on etcd. Both sync to disk.

Every request changes the state:

- A write to the coordinator pins a shard to its owner with a new reason, which also adds an event.
  A write to etcd stores a value about as large as a shard's assignment.
- A new key is a lookup that creates a shard and assigns it to one of two executors, which poll for
  their assignments. On etcd, it is a transaction that creates a key if it is missing, and otherwise
  reads it. Nothing chooses an owner there, and nothing watches.

etcd is measured through gRPC and through its JSON gateway, whose client takes less CPU from the
servers. Each caller sends one request after another to the leader. For each number of callers, the
table shows the requests per second and the 99th percentile of their latency.
"""

import contextlib
import itertools
import json
import random
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Literal, NamedTuple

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
from bench.namespaces import (
    NAMESPACE,
    NAMESPACE_PATH,
    create_idle_executors,
    create_namespace,
    wait_until_assigned,
)
from bench.samples import Samples
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.raw_http import RawHttpClient
from tests.rig.results import percentile
from tests.rig.simulated_executors import SimulatedGroup, running_simulated_group

type Kind = Literal["writes", "new keys"]

CALLER_COUNTS: Final[dict[Kind, tuple[int, ...]]] = {"writes": (1, 64, 256), "new keys": (1, 64)}
KEY_COUNT: Final = 256
"""The writes cycle through this many keys."""
TIMEOUT_S: Final = 30.0
ETCD_VALUE: Final = {"owner": "executor-17", "epoch": 1_829_347_823_616}


class Request(NamedTuple):
    """An HTTP request. It is a POST if it has a body."""

    path: str
    json_body: bytes = b""


Connect = Callable[[], contextlib.AbstractAsyncContextManager[SendRequest]]
"""Opens a connection to the leader."""


@contextlib.asynccontextmanager
async def running_coordinator(folder: Path, kind: Kind) -> AsyncIterator[Connect]:
    """Run three nodes, and the executors that this kind of request needs."""
    async with running_nodes(folder, has_journal=True) as nodes:
        prepare = pins if kind == "writes" else first_lookups
        async with prepare(nodes) as requests:
            yield partial(connect_http, nodes.api_urls[await nodes.wait_for_leader()], requests)


@contextlib.asynccontextmanager
async def pins(nodes: Nodes) -> AsyncIterator[Iterator[Request]]:
    """Yield pins of shards whose executors send no further requests."""
    executors = await create_idle_executors(nodes, executor_count=64, shards_each=100)
    owners = [(key, executor.name) for executor in executors for key in executor.epoch_by_shard]
    chosen = itertools.cycle(random.Random(1).sample(owners, KEY_COUNT))
    yield (
        Request(
            f"{NAMESPACE_PATH}/shards/{key}/pin",
            json.dumps({"executor": owner, "reason": str(number)}).encode(),
        )
        for number, (key, owner) in enumerate(chosen)
    )


@contextlib.asynccontextmanager
async def first_lookups(nodes: Nodes) -> AsyncIterator[Iterator[Request]]:
    """Yield lookups of new keys, once the namespace assigns shards without a delay."""
    await create_namespace(nodes, None)
    await nodes.request_leader("POST", f"{NAMESPACE_PATH}/shards", {"keys": ["first"]})
    group = SimulatedGroup(nodes.urls, NAMESPACE, 2, shard_load=1e-6, join_spread_s=0.0)
    async with running_simulated_group(group) as executors:
        await wait_until_assigned(executors, 1)
        yield (Request(f"{NAMESPACE_PATH}/shards/{key}/owner") for key in itertools.count())


def etcd_keys(kind: Kind) -> Iterator[str]:
    numbers = itertools.cycle(range(KEY_COUNT)) if kind == "writes" else itertools.count()
    return (f"/shards/{number}" for number in numbers)


@contextlib.asynccontextmanager
async def running_etcd_gateway(folder: Path, kind: Kind) -> AsyncIterator[Connect]:
    """Run three etcd nodes, and write through the JSON gateway."""
    path = "/v3/kv/put" if kind == "writes" else "/v3/kv/txn"
    build = etcd.put_body if kind == "writes" else etcd.create_body
    bodies = (json.dumps(build(key, ETCD_VALUE)).encode() for key in etcd_keys(kind))
    async with etcd.running_cluster(folder) as cluster:
        yield partial(connect_http, cluster.leader_url, map(partial(Request, path), bodies))


@contextlib.asynccontextmanager
async def running_etcd_grpc(folder: Path, kind: Kind) -> AsyncIterator[Connect]:
    """Run three etcd nodes. As is usual with gRPC, all callers share one channel."""
    from grpc.aio import insecure_channel  # grpcio is optional

    method = etcd_grpc.PUT_METHOD if kind == "writes" else etcd_grpc.TRANSACTION_METHOD
    encode = etcd_grpc.encode_put if kind == "writes" else etcd_grpc.encode_create
    keys = etcd_keys(kind)
    async with (
        etcd.running_cluster(folder) as cluster,
        insecure_channel(cluster.leader_url.removeprefix("http://")) as channel,
    ):
        call = channel.unary_unary(method)

        async def send(_request_number: int) -> None:
            await call(encode(next(keys), ETCD_VALUE), timeout=TIMEOUT_S)

        yield lambda: contextlib.nullcontext(send)


@contextlib.asynccontextmanager
async def connect_http(url: str, requests: Iterator[Request]) -> AsyncIterator[SendRequest]:
    """Yield a caller with a connection of its own. Callers share `requests`."""
    # A client uses its random generator to choose a URL, and here there is only one.
    with contextlib.closing(RawHttpClient([url], random.Random(1))) as client:

        async def send(_request_number: int) -> None:
            path, body = next(requests)
            method = "POST" if body else "GET"
            status, content = await client.request(method, path, body, timeout_s=TIMEOUT_S)
            if status != 200:
                raise RuntimeError(f"{method} {path}: {status} {content[:300]!r}")

        yield send


async def time_writes(connect: Connect, caller_count: int, duration_s: float) -> list[float]:
    """Let each caller send one request after another. Return the sorted latencies in seconds."""
    async with contextlib.AsyncExitStack() as stack:
        senders = [await stack.enter_async_context(connect()) for _ in range(caller_count)]
        return await run_closed_loop(senders, duration_s)


async def measure(root: Path, rounds: int, duration_s: float) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    etcd_note = ETCD.caption_note()
    systems = {"Coordinator": running_coordinator}
    if ETCD.is_installed:
        if find_spec("grpc") is None:
            etcd_note += " gRPC is skipped: install grpcio (`pip install --group bench`)."
        else:
            systems[etcd_grpc.COLUMN] = running_etcd_grpc
        systems[etcd.COLUMN] = running_etcd_gateway
    samples = Samples()
    for _, kind, name in itertools.product(range(rounds), CALLER_COUNTS, systems):
        async with systems[name](create_round_folder(root), kind) as connect:
            for count in CALLER_COUNTS[kind]:
                latencies_s = await time_writes(connect, count, duration_s)
                row = f"{kind.capitalize()}, {count} caller{'s' if count > 1 else ''}"
                samples.add(f"{row}: per second", name, len(latencies_s) / duration_s)
                samples.add(f"{row}: p99", name, percentile(latencies_s, 0.99), "s")
    return Result({"writes": samples.to_table()}, notes=[etcd_note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("writes", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--seconds", type=positive_int, default=2, help="per measurement (default 2)"
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.seconds), as_json=args.json)
