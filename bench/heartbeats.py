"""Compares the heartbeats that the coordinator, etcd and Redis serve per second of server CPU.

64 executors with 100 shards each send heartbeats as fast as they get responses. A heartbeat renews
a lease, and may include a report of the shards' loads. The figure is the number of completed
heartbeats divided by the CPU time of all server processes, so higher is better.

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

from bench.baselines import etcd, etcd_grpc, redis
from bench.baselines.installed import ETCD, REDIS
from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.closed_loop import run_closed_loop
from bench.namespaces import create_idle_executors
from bench.samples import Samples
from tests.rig.cpu import cpu_s
from tests.rig.nodes import running_nodes

EXECUTOR_COUNT: Final = 64
LOAD_BY_SHARD: Final = {str(key): 0.0051 for key in range(100)}
"""What an executor reports to etcd or Redis. The coordinator's executors report as many loads."""
HEARTBEATS_PER_REPORT_BY_ROW: Final = {
    "Loads in every heartbeat": 1,
    "Loads in every fifth heartbeat": 5,
}
"""For each table row, the number of heartbeats from one load report to the next."""


class Executor(Protocol):
    """An executor of any of the three systems."""

    async def heartbeat(self, *, has_report: bool) -> object:
        """Renew the lease, and send the loads if `has_report`. The result is true on success."""


@dataclass(frozen=True, slots=True)
class RunningSystem:
    """The process ids of running servers, and the executors that use them."""

    server_pids: list[int]
    executors: Sequence[Executor]


@contextlib.asynccontextmanager
async def running_coordinator(folder: Path) -> AsyncIterator[RunningSystem]:
    """Run three nodes. The executors own their shards, and send heartbeats only when called."""
    async with running_nodes(folder) as nodes:
        executors = await create_idle_executors(
            nodes, EXECUTOR_COUNT, shards_each=len(LOAD_BY_SHARD)
        )
        yield RunningSystem([nodes.pid(name) for name in nodes.names], executors)


@contextlib.asynccontextmanager
async def running_etcd(folder: Path) -> AsyncIterator[RunningSystem]:
    from grpc.aio import insecure_channel  # grpcio is optional

    async with (
        etcd.running_cluster(folder) as cluster,
        insecure_channel(cluster.leader_url.removeprefix("http://")) as channel,
    ):
        executors = [
            etcd_grpc.Executor(channel, lease_id=1 + number, loads=LOAD_BY_SHARD)
            for number in range(EXECUTOR_COUNT)
        ]
        for executor in executors:
            await executor.join()
        yield RunningSystem(cluster.pids, executors)


@contextlib.asynccontextmanager
async def running_redis(folder: Path) -> AsyncIterator[RunningSystem]:
    async with redis.running_server(folder) as (port, pids), contextlib.AsyncExitStack() as stack:
        executors = []
        for number in range(EXECUTOR_COUNT):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            executors.append(redis.Executor(reader, writer, name=str(number), loads=LOAD_BY_SHARD))
        yield RunningSystem(pids, executors)


async def send_heartbeat(
    executor: Executor, heartbeats_per_report: int, heartbeat_number: int
) -> None:
    has_report = heartbeat_number % heartbeats_per_report == 0
    if not await executor.heartbeat(has_report=has_report):
        raise RuntimeError("a heartbeat did not renew its lease")


async def heartbeats_per_cpu_second(
    system: RunningSystem, heartbeats_per_report: int, duration_s: float
) -> float:
    """Return the completed heartbeats divided by the servers' CPU time."""
    clients = [
        partial(send_heartbeat, executor, heartbeats_per_report) for executor in system.executors
    ]
    cpu_before_s = cpu_s(system.server_pids)
    latencies_s = await run_closed_loop(clients, duration_s)
    heartbeat_count = len(latencies_s)
    return heartbeat_count / (cpu_s(system.server_pids) - cpu_before_s)


async def measure(root: Path, rounds: int, duration_s: float) -> Result:
    """Measure the installed systems in turn, each on new servers in every round."""
    systems = {"Coordinator": running_coordinator}
    etcd_note = ETCD.caption_note()
    if find_spec("grpc") is None:
        etcd_note = "etcd is skipped: install grpcio (`pip install --group bench`)."
    elif ETCD.is_installed:
        systems[etcd_grpc.COLUMN] = running_etcd
    notes = [etcd_note, REDIS.caption_note()]
    if REDIS.is_installed:
        systems["Redis"] = running_redis
    samples = Samples()
    for _ in range(rounds):
        for name, running_system in systems.items():
            async with running_system(create_round_folder(root)) as system:
                for row, heartbeats_per_report in HEARTBEATS_PER_REPORT_BY_ROW.items():
                    rate = await heartbeats_per_cpu_second(
                        system, heartbeats_per_report, duration_s
                    )
                    samples.add(row, name, rate)
    table = samples.to_table(heading="Heartbeats per CPU second")
    return Result({"heartbeats": table}, notes=notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("heartbeats", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--seconds", type=positive_int, default=2, help="per measurement (default 2)"
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.seconds), as_json=args.json)
