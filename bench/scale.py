"""Measures bulk work and memory on three nodes with journals and up to a million shards.

Simulated executors use the default lease and report a load for every shard. Each round starts a new
cluster, declares the shards, fetches the routing table, crashes a tenth of the executors and
restarts a follower. The run fails if a running executor loses its lease.
"""

import asyncio
import gc
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds, make_parser, new_folder, positive, run_benchmark
from bench.namespaces import NAMESPACE, PATH, TIMEOUT_S, create_namespace, until_they_own
from bench.samples import Samples
from tests.rig.elections import leaders_by_term
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.results import progress
from tests.rig.simulated_executors import Group, SimulatedExecutor, simulate

KEYS_PER_REQUEST: Final = 2_000
UTILIZATION: Final = 0.5
REPORT_S: Final = 2.0
"""One heartbeat interval, in which every executor reports the loads of its new shards."""


async def timed(work: Awaitable[object]) -> float:
    """Return the seconds that the work takes."""
    began = time.monotonic()
    await work
    return time.monotonic() - began


async def declare_and_place(
    nodes: Nodes, executors: Sequence[SimulatedExecutor], shards: int
) -> None:
    """Declare the shards, and wait until the executors know of all of them."""
    for first in range(0, shards, KEYS_PER_REQUEST):
        numbers = range(first, min(shards, first + KEYS_PER_REQUEST))
        keys = [f"tenant-{number:07}" for number in numbers]
        await nodes.request_ok("POST", f"{PATH}/shards", {"keys": keys})
    await until_they_own(executors, shards)


async def restart_follower(nodes: Nodes) -> None:
    """Kill and start a follower, and wait until it has applied what the leader had before."""
    leader = await nodes.leader()
    wanted = json.loads(await nodes.request_ok("GET", "/v1/cluster"))["applied_index"]
    follower = next(name for name in nodes.names if name != leader)
    await nodes.kill(follower)
    await nodes.start(follower)
    await nodes.ready([follower], TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        while (view := await nodes.view(follower)) is None or view.applied_index < wanted:  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.1)


def peak_memory_mb(nodes: Nodes) -> float:
    """Return the highest resident memory that a running node has had."""
    statuses = "".join(
        Path(f"/proc/{nodes.pid(name)}/status").read_text() for name in nodes.running
    )
    return max(map(int, re.findall(r"VmHWM:\s+(\d+) kB", statuses))) * 1024 / 1e6


async def run_round(folder: Path, shards: int, size: int) -> AsyncIterator[tuple[str, float, str]]:
    """Yield the label, value and unit of each measurement with `size` executors."""
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, None)
        first_terms = len(leaders_by_term(folder, nodes.names))
        group = Group(nodes.urls, NAMESPACE, size, shard_load=UTILIZATION * size / shards)
        async with simulate(group) as executors:
            await until_they_own(executors, 0)
            gc.freeze()  # the executors' objects live until the round ends
            placed_s = await timed(declare_and_place(nodes, executors, shards))
            yield "Declare and place all shards", placed_s, "s"
            await asyncio.sleep(REPORT_S)
            fetched_s = await timed(nodes.request_ok("GET", f"{PATH}/routing"))
            yield "Fetch the full routing table", fetched_s, "s"
            crashed, running = executors[: size // 10], executors[size // 10 :]
            for executor in crashed:
                executor.crash()
            replaced_s = await until_they_own(running, shards)
            yield "A tenth of the executors crash: until others have their shards", replaced_s, "s"
            yield "Restart a follower from its journal", await timed(restart_follower(nodes)), "s"
            await until_they_own(running, shards)  # raises if the restart cost a lease
            yield "Peak memory of a node", peak_memory_mb(nodes), "MB"
            yield "Leader changes", len(leaders_by_term(folder, nodes.names)) - first_terms, ""


async def measure(root: Path, rounds: int, shard_counts: Sequence[int], size: int) -> Result:
    """Run all rounds at each number of shards."""
    samples = Samples()
    for shards in shard_counts:
        column = f"{shards:,} shards"
        for _ in range(rounds):
            async for label, value, unit in run_round(new_folder(root), shards, size):
                progress(f"{column}: {label}: {value:.1f} {unit}")
                samples.add(label, column, value, unit)
    return Result({"scale": samples.table(f"{size:,} executors")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("scale", __doc__)
    add_rounds(parser)
    add = parser.add_argument
    add("--shards", type=positive, nargs="+", default=[100_000, 1_000_000], help="a column each")
    add("--executors", type=positive, default=1_000, help="at least 10 (default 1000)")
    args = parser.parse_args(argv)
    if not 10 <= args.executors <= min(args.shards):
        parser.error("--executors must be at least 10, and at most --shards")
    return run_benchmark(
        lambda root: measure(root, args.rounds, args.shards, args.executors), as_json=args.json
    )
