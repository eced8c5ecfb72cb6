"""Measures bulk work and memory on three nodes with journals and up to a million shards.

Each round starts a new cluster, declares the shards, starts simulated executors that report a load
for every shard, fetches the routing table, crashes a tenth of the executors and restarts a
follower. A round ends early if a running executor loses its lease. That fails the run at up
to 100,000 shards, the design target. With more shards, it is noted under the table.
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
from bench.namespaces import (
    NAMESPACE,
    PATH,
    TIMEOUT_S,
    LeaseLostError,
    create_namespace,
    wait_until_assigned,
)
from bench.samples import Samples
from tests.rig.elections import leaders_by_term
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.results import print_progress
from tests.rig.simulated_executors import Group, simulate

DESIGN_TARGET_SHARDS: Final = 100_000
KEYS_PER_REQUEST: Final = 2_000
UTILIZATION: Final = 0.5
JOIN_S: Final = 2.0
HEARTBEAT_S: Final = 5.0
POLICY: Final = {
    "lease_ttl_s": 15.0,
    "heartbeat_interval_s": HEARTBEAT_S,
    "initial_hold_s": JOIN_S + 1.0,  # so that all join before the first assignment
}


async def timed(work: Awaitable[object]) -> float:
    """Return the seconds that the work takes."""
    began = time.monotonic()
    await work
    return time.monotonic() - began


async def declare_shards(nodes: Nodes, shard_count: int) -> None:
    for first in range(0, shard_count, KEYS_PER_REQUEST):
        numbers = range(first, min(shard_count, first + KEYS_PER_REQUEST))
        keys = [f"tenant-{number:07}" for number in numbers]
        await nodes.request_leader("POST", f"{PATH}/shards", {"keys": keys})


async def restart_follower(nodes: Nodes) -> None:
    """Kill and start a follower, and wait until it has applied what the leader had before."""
    leader = await nodes.wait_for_leader()
    leader_index = json.loads(await nodes.request_leader("GET", "/v1/cluster"))["applied_index"]
    follower = next(name for name in nodes.names if name != leader)
    await nodes.kill(follower)
    await nodes.start(follower)
    await nodes.wait_until_ready([follower], TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        while (  # noqa: ASYNC110
            view := await nodes.cluster_view(follower)
        ) is None or view.applied_index < leader_index:
            await asyncio.sleep(0.1)


def peak_memory_mb(nodes: Nodes) -> float:
    """Return the highest resident memory that a running node has had."""
    statuses = "".join(
        Path(f"/proc/{nodes.pid(name)}/status").read_text() for name in nodes.running
    )
    return max(map(int, re.findall(r"VmHWM:\s+(\d+) kB", statuses))) * 1024 / 1e6


async def run_round(
    folder: Path, shard_count: int, executor_count: int
) -> AsyncIterator[tuple[str, float, str]]:
    """Yield the label, value and unit of each measurement of one round."""
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, shard_count=None, timing=POLICY)
        terms_at_start = len(leaders_by_term(folder, nodes.names))
        yield "Declare all shards", await timed(declare_shards(nodes, shard_count)), "s"
        load = UTILIZATION * executor_count / shard_count
        group = Group(nodes.urls, NAMESPACE, executor_count, shard_load=load, join_s=JOIN_S)
        async with simulate(group) as executors:
            gc.freeze()  # the executors' objects live until the round ends
            yield (
                "Assign all shards, from the first join",
                await wait_until_assigned(executors, shard_count),
                "s",
            )
            await asyncio.sleep(HEARTBEAT_S)  # every executor reports its loads
            fetched_s = await timed(nodes.request_leader("GET", f"{PATH}/routing"))
            yield "Fetch the full routing table", fetched_s, "s"
            crashed, running = executors[: executor_count // 10], executors[executor_count // 10 :]
            for executor in crashed:
                executor.crash()
            replaced_s = await wait_until_assigned(running, shard_count)
            yield "A tenth of the executors crash: until others have their shards", replaced_s, "s"
            yield "Restart a follower from its journal", await timed(restart_follower(nodes)), "s"
            await wait_until_assigned(running, shard_count)  # raises if the restart cost a lease
            yield "Peak memory of a node", peak_memory_mb(nodes), "MB"
            yield "Leader changes", len(leaders_by_term(folder, nodes.names)) - terms_at_start, ""


async def measure(
    root: Path, rounds: int, shard_counts: Sequence[int], executor_count: int
) -> Result:
    """Run all rounds at each number of shards."""
    samples, notes = Samples(), []
    for shard_count in shard_counts:
        column = f"{shard_count:,} shards"
        for _ in range(rounds):
            try:
                async for label, value, unit in run_round(
                    new_folder(root), shard_count, executor_count
                ):
                    print_progress(f"{column}: {label}: {value:.1f} {unit}")
                    samples.add(label, column, value, unit)
            except LeaseLostError as error:
                if shard_count <= DESIGN_TARGET_SHARDS:
                    raise
                notes.append(f"A round with {column} ended early: {error}.")
    return Result({"scale": samples.table(f"{executor_count:,} executors")}, notes=notes)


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
