"""Measures the nodes' CPU use with 1,000 executors at rest.

Three nodes serve a namespace with the default policy to executors built on the kit. Each executor
owns 100 shards with noisy loads and is half full. A one-minute measurement first waits until the
leader writes loads to the log, which it does from its second minute on.
"""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.api import target
from bench.api.target import Fleet
from bench.cli import Result, make_parser, run_benchmark
from bench.idle.kit import Counts, Part
from coordinator.core.model.policy import Policy
from coordinator.core.tracking.loads.checkpoint import PERIOD_S
from tests.rig.cpu import cpu_s
from tests.rig.drivers import Driver
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, progress

EXECUTORS: Final = 1_000
LOADS: Final = 100
UNIT: Final = "% of a core"
PER_PROCESS: Final = 250
"""Executors per driver process. With more, its event loop lags and they report saturation."""
STARTING: Final = {"lease_ttl_s": 60.0, "heartbeat_interval_s": 8.0}
"""The drivers are too busy for the default lease while they start their shards."""
RESTING: Final = {name: getattr(Policy(), name) for name in STARTING}
SETTLE_S: Final = 25.0
"""The shortest delay after the last shard has started."""
READY_S: Final = 180.0


async def measure(folder: Path, fleet: Fleet, seconds: float, *, polls_leader: bool) -> Result:
    """Measure the CPU use of the leader and of the busier follower."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        try:
            await nodes.start_all()
            path = f"/v1/namespaces/{fleet.namespace}"
            await target.request_ok(
                nodes, "PUT", path, {"kind": "fixed", "shard_count": fleet.shards}
            )
            await target.request_ok(nodes, "PATCH", path, {"policy": STARTING})
            urls = [nodes.api[await nodes.leader()]] if polls_leader else nodes.urls
            drivers = await _start_executors(folder, processes, fleet, urls)
            await target.request_ok(nodes, "PATCH", path, {"policy": RESTING})
            await asyncio.sleep(PERIOD_S if seconds >= PERIOD_S else SETTLE_S)
            before = await nodes.leader(), await _count(drivers)
            percent = await _cpu_percent(processes, nodes, seconds)
            after = await nodes.leader(), await _count(drivers)
        finally:
            await nodes.close()
    if before != after:
        raise RuntimeError(f"the cluster was not at rest: {before} became {after}")
    rows = [
        Row("leader", percent.pop(after[0]), UNIT),
        Row("follower", max(percent.values()), UNIT),
    ]
    details = {
        "executors": fleet.executors,
        "shards_per_executor": LOADS,
        "polls_leader": polls_leader,
        "measured_s": seconds,
    }
    return Result(rows, details)


async def _start_executors(
    folder: Path, processes: Processes, fleet: Fleet, urls: list[str]
) -> list[Driver]:
    """Start the driver processes and wait until every shard runs."""
    drivers = []
    for first in range(0, fleet.executors, PER_PROCESS):
        part = Part(urls, fleet.namespace, fleet.names[first : first + PER_PROCESS], fleet.loads)
        drivers.append(
            await Driver.start(folder, processes, f"kit-{first}", "bench.idle.kit", part)
        )
    async with asyncio.timeout(READY_S):
        while (await _count(drivers)).running < fleet.shards:  # noqa: ASYNC110 - other processes
            await asyncio.sleep(1.0)
    progress(f"{fleet.executors:,} executors run {fleet.shards:,} shards")
    return drivers


async def _count(drivers: list[Driver]) -> Counts:
    total = Counts()
    for driver in drivers:
        counts = await driver.query(Counts)
        total.running += counts.running
        total.stops += counts.stops
    return total


async def _cpu_percent(processes: Processes, nodes: Nodes, seconds: float) -> dict[str, float]:
    pids = {name: processes.running[name].pid for name in nodes.names}
    before_s = {name: cpu_s([pid]) for name, pid in pids.items()}
    began = time.monotonic()
    await asyncio.sleep(seconds)
    spent_s = time.monotonic() - began
    return {n: (cpu_s([pid]) - before_s[n]) / spent_s * 100.0 for n, pid in pids.items()}


def main(argv: Sequence[str]) -> int:
    parser = make_parser("idle", __doc__)
    parser.add_argument("--executors", type=int, default=EXECUTORS, help=f"default {EXECUTORS:,}")
    parser.add_argument(
        "--seconds", type=float, default=PERIOD_S, help="time to measure (default 60)"
    )
    parser.add_argument("--poll-leader", action="store_true", help="all long polls at the leader")
    args = parser.parse_args(argv)
    fleet = Fleet("idle", max(2, args.executors), LOADS)
    return run_benchmark(
        lambda folder: measure(folder, fleet, args.seconds, polls_leader=args.poll_leader),
        as_json=args.json,
    )
