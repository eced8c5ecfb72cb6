"""Measures bulk work and memory on three nodes with journals and up to a million shards.

Each round starts a new cluster and times these steps:

1. Declaring the shards: creating them by key in an open namespace.
2. Assigning them to simulated executors, which report a load for every shard but run none.
3. Fetching the full routing table.
4. Reassigning the shards after a tenth of the executors crash. This includes the wait for their
   leases to expire.
5. Restarting a follower from its journal.

It then reports the peak memory of a node and the number of leader changes. A round ends early if a
running executor loses its lease. That fails the run at up to 100,000 shards, the design target.
With more shards, it is noted under the table.
"""

import asyncio
import gc
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from pathlib import Path
from typing import Final

from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.namespaces import (
    NAMESPACE,
    NAMESPACE_PATH,
    TIMEOUT_S,
    LeaseLostError,
    create_namespace,
    wait_until_assigned,
)
from bench.samples import Samples
from tests.rig.elections import leaders_by_term
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.results import Measurement, print_progress
from tests.rig.simulated_executors import SimulatedGroup, running_simulated_group

DESIGN_TARGET_SHARDS: Final = 100_000
KEYS_PER_REQUEST: Final = 2_000
UTILIZATION: Final = 0.5
"""The mean load of an executor, as a fraction of its capacity."""
JOIN_SPREAD_S: Final = 2.0
HEARTBEAT_INTERVAL_S: Final = 5.0
POLICY: Final = {
    "lease_ttl_s": 15.0,
    "heartbeat_interval_s": HEARTBEAT_INTERVAL_S,
    "initial_hold_s": JOIN_SPREAD_S + 1.0,  # so that all join before the first assignment
}


async def seconds_taken(work: Awaitable[object]) -> float:
    """Return the seconds that the work takes."""
    began_at = time.monotonic()
    await work
    return time.monotonic() - began_at


async def declare_shards(nodes: Nodes, shard_count: int) -> None:
    for first in range(0, shard_count, KEYS_PER_REQUEST):
        numbers = range(first, min(shard_count, first + KEYS_PER_REQUEST))
        keys = [f"tenant-{number:07}" for number in numbers]
        await nodes.request_leader("POST", f"{NAMESPACE_PATH}/shards", {"keys": keys})


async def restart_follower(nodes: Nodes) -> None:
    """Kill and start a follower, and wait until it has applied what the leader had before."""
    leader = await nodes.wait_for_leader()
    leader_view = json.loads(await nodes.request_leader("GET", "/v1/cluster"))
    leader_index = leader_view["applied_index"]
    follower = next(name for name in nodes.names if name != leader)
    await nodes.kill(follower)
    await nodes.start(follower)
    await nodes.wait_until_ready([follower], TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            view = await nodes.cluster_view(follower)  # None if the node does not respond
            if view is not None and view.applied_index >= leader_index:
                return
            await asyncio.sleep(0.1)


def peak_memory_mb(nodes: Nodes) -> float:
    """Return the highest resident memory that a running node has had, which Linux calls VmHWM."""
    peaks_kib = []
    for name in nodes.running:
        status = Path(f"/proc/{nodes.pid(name)}/status").read_text()
        peaks_kib += [int(kib) for kib in re.findall(r"VmHWM:\s+(\d+) kB", status)]
    return max(peaks_kib) * 1024 / 1e6


def count_elections(log_folder: Path, nodes: Nodes) -> int:
    """Return the number of Raft terms for which the nodes' logs name a leader."""
    return len(leaders_by_term(log_folder, nodes.names))


async def run_round(
    folder: Path, shard_count: int, executor_count: int
) -> AsyncIterator[Measurement]:
    """Yield each measurement as soon as it is taken, since the round may end early."""
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, shard_count=None, policy=POLICY)
        elections_before = count_elections(folder, nodes)
        declare_s = await seconds_taken(declare_shards(nodes, shard_count))
        yield Measurement("Declare all shards", declare_s, "s")

        group = SimulatedGroup(
            nodes.urls,
            NAMESPACE,
            executor_count,
            shard_load=UTILIZATION * executor_count / shard_count,
            join_spread_s=JOIN_SPREAD_S,
        )
        async with running_simulated_group(group) as executors:
            gc.freeze()  # spares the collector from scanning the long-lived executors
            assign_s = await wait_until_assigned(executors, shard_count)
            yield Measurement("Assign all shards, from the first join", assign_s, "s")

            await asyncio.sleep(HEARTBEAT_INTERVAL_S)  # every executor reports its loads
            fetch_s = await seconds_taken(nodes.request_leader("GET", f"{NAMESPACE_PATH}/routing"))
            yield Measurement("Fetch the full routing table", fetch_s, "s")

            crash_count = executor_count // 10
            for executor in executors[:crash_count]:
                executor.crash()
            survivors = executors[crash_count:]
            failover_s = await wait_until_assigned(survivors, shard_count)
            yield Measurement(
                "A tenth of the executors crash: until others have their shards", failover_s, "s"
            )

            restart_s = await seconds_taken(restart_follower(nodes))
            yield Measurement("Restart a follower from its journal", restart_s, "s")
            await wait_until_assigned(survivors, shard_count)  # raises if the restart cost a lease

            yield Measurement("Peak memory of a node", peak_memory_mb(nodes), "MB")
            new_elections = count_elections(folder, nodes) - elections_before
            yield Measurement("Leader changes", new_elections, unit="")


async def measure(
    root: Path, rounds: int, shard_counts: Sequence[int], executor_count: int
) -> Result:
    """Run all rounds at each number of shards."""
    samples, notes = Samples(), []
    for shard_count in shard_counts:
        column = f"{shard_count:,} shards"
        for _ in range(rounds):
            folder = create_round_folder(root)
            try:
                async for row in run_round(folder, shard_count, executor_count):
                    print_progress(f"{column}: {row.name}: {row.value:.1f} {row.unit}")
                    samples.add(row.name, column, row.value, row.unit)
            except LeaseLostError as error:
                if shard_count <= DESIGN_TARGET_SHARDS:
                    raise
                notes.append(f"A round with {column} ended early: {error}.")
    return Result({"scale": samples.to_table(heading=f"{executor_count:,} executors")}, notes=notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("scale", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--shards", type=positive_int, nargs="+", default=[100_000, 1_000_000], help="a column each"
    )
    parser.add_argument(
        "--executors", type=positive_int, default=1_000, help="at least 10 (default 1000)"
    )
    args = parser.parse_args(argv)
    if not 10 <= args.executors <= min(args.shards):
        parser.error("--executors must be at least 10, and at most --shards")
    return run_benchmark(
        lambda root: measure(root, args.rounds, args.shards, args.executors), as_json=args.json
    )
