"""Compares the heartbeats that the coordinator, etcd and Redis serve per second of server CPU.

64 executors with 100 shards each send heartbeats as fast as they get responses. A heartbeat renews
a lease, and may include a report of the shards' loads.

The guarantees differ. The coordinator confirms its leadership with a majority, and keeps the loads
in the leader's memory. etcd syncs the loads to disk on a majority. Redis keeps them in the memory
of one process.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Protocol

from bench.cli import Result, add_rounds, make_parser, new_folder, positive, run_benchmark
from bench.closed_loop import run_clients
from bench.namespaces import create_idle_executors
from bench.peers import etcd, etcd_grpc, redis
from bench.peers.installed import ETCD, REDIS
from bench.samples import Samples
from tests.rig.cpu import cpu_s
from tests.rig.nodes import running_nodes

EXECUTOR_COUNT: Final = 64
LOADS: Final = {str(key): 0.0051 for key in range(100)}
REPORT_EVERY: Final = {"Loads in every heartbeat": 1, "Loads in every fifth heartbeat": 5}
"""By table row: the number of heartbeats per load report."""


class Executor(Protocol):
    async def heartbeat(self, *, has_report: bool) -> object:
        """Return a true value if the lease was renewed."""


@dataclass(frozen=True, slots=True)
class System:
    """The process ids of running servers, and the executors that use them."""

    pids: list[int]
    executors: Sequence[Executor]


@contextlib.asynccontextmanager
async def on_coordinator(folder: Path) -> AsyncIterator[System]:
    async with running_nodes(folder) as nodes:
        executors = await create_idle_executors(nodes, EXECUTOR_COUNT, len(LOADS))
        yield System([nodes.pid(name) for name in nodes.names], executors)


@contextlib.asynccontextmanager
async def on_etcd(folder: Path) -> AsyncIterator[System]:
    from grpc.aio import insecure_channel

    async with (
        etcd.running_cluster(folder) as cluster,
        insecure_channel(cluster.leader_url.removeprefix("http://")) as channel,
    ):
        executors = [
            etcd_grpc.Executor(channel, 1 + number, LOADS) for number in range(EXECUTOR_COUNT)
        ]
        for executor in executors:
            await executor.join()
        yield System(cluster.pids, executors)


@contextlib.asynccontextmanager
async def on_redis(folder: Path) -> AsyncIterator[System]:
    async with redis.running_server(folder) as (port, pids), contextlib.AsyncExitStack() as stack:
        executors = []
        for number in range(EXECUTOR_COUNT):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            executors.append(redis.Executor(reader, writer, str(number), LOADS))
        yield System(pids, executors)


async def send_heartbeat(executor: Executor, report_every: int, number: int) -> None:
    if not await executor.heartbeat(has_report=number % report_every == 0):
        raise RuntimeError("a heartbeat did not renew its lease")


async def heartbeats_per_cpu_second(system: System, report_every: int, seconds: float) -> float:
    """Return the completed heartbeats divided by the servers' CPU time."""
    clients = [partial(send_heartbeat, executor, report_every) for executor in system.executors]
    before_s = cpu_s(system.pids)
    latencies = await run_clients(clients, seconds)
    return len(latencies) / (cpu_s(system.pids) - before_s)


async def measure(root: Path, rounds: int, seconds: float) -> Result:
    """Measure the installed systems in turn, each on new servers in every round."""
    systems, notes = {"Coordinator": on_coordinator}, [ETCD.describe(), REDIS.describe()]
    if find_spec("grpc") is None:
        notes[0] = "etcd is skipped: install grpcio (`pip install '.[bench]'`)."
    elif ETCD.is_installed:
        systems["etcd"] = on_etcd
    if REDIS.is_installed:
        systems["Redis"] = on_redis
    samples = Samples()
    for _ in range(rounds):
        for name, start in systems.items():
            async with start(new_folder(root)) as system:
                for label, report_every in REPORT_EVERY.items():
                    samples.add(
                        label, name, await heartbeats_per_cpu_second(system, report_every, seconds)
                    )
    return Result({"heartbeats": samples.table("Heartbeats per CPU second")}, notes=notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("heartbeats", __doc__)
    add_rounds(parser)
    parser.add_argument("--seconds", type=positive, default=2, help="per measurement (default 2)")
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.seconds), as_json=args.json)
