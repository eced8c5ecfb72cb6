"""An old, busy cluster: a zone is drained and starts fail, while the dashboard is open."""

import asyncio
import time
from collections.abc import Sequence
from itertools import repeat
from pathlib import Path
from typing import Final, NamedTuple

from bench.leader.cluster import (
    SCRAPE_INTERVAL_S,
    SMALL_SHARDS,
    Reader,
    create_small_namespaces,
    running,
)
from bench.leader.executors import FAILING_PREFIX, ZonedExecutor
from bench.leader.timed_node import PROGRAM, TICK_S, read_blocks
from bench.namespaces import NAMESPACE, NAMESPACE_PATH, wait_until_assigned
from bench.scale import UTILIZATION, count_elections, declare_shards
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.results import Measurement, print_progress
from tests.rig.simulated_executors import SimulatedGroup, count_executors


class Size(NamedTuple):
    """The shards, executors and drains are those of the one large namespace."""

    namespaces: int
    shards: int
    executors: int
    finished_drains: int
    failing_shards: int
    seconds: float


FULL: Final = Size(100, 100_000, 500, 1_000, 2_000, seconds=90)
QUICK: Final = Size(5, 1_000, 10, 20, 20, seconds=8)
ZONES: Final = 5
BLOCKS_PRINTED: Final = 10
INTERVAL_S_BY_PATH: Final = {
    "/metrics": SCRAPE_INTERVAL_S,
    "/v1/cluster": 1.0,
    "/v1/namespaces": 10.0,
    f"{NAMESPACE_PATH}/drains": 1.0,
    f"{NAMESPACE_PATH}/balance/placement": 1.0,
    f"{NAMESPACE_PATH}/balance/series": 5.0,
    f"{NAMESPACE_PATH}/events?limit=500": 1.0,
    f"{NAMESPACE_PATH}/jobs": 2.0,
}
"""A scrape, and what the dashboard reads by itself in a large namespace."""


async def run_round(folder: Path, *, is_quick: bool) -> list[Measurement]:
    """Build the cluster, disturb it, and return the measurements."""
    size = QUICK if is_quick else FULL
    async with running_nodes(folder, has_journal=True, program=PROGRAM) as nodes:
        elections_before = count_elections(folder, nodes)
        fleet = await _create_large_namespace(nodes, size)
        others = await create_small_namespaces(nodes, size.namespaces - 1)
        executors = [*fleet, *others]
        with running(executors):
            print_progress("Assigning the shards")
            await wait_until_assigned(executors, size.shards + SMALL_SHARDS * len(others))
            print_progress(f"Draining a zone while starts fail, for {size.seconds:g} s")
            began_at = time.monotonic()
            progress = await _disturb(nodes, fleet, size)
            lapsed = count_executors(executors).lost_lease
        blocks = read_blocks(folder, nodes.names, since=began_at)
        for block in blocks[:BLOCKS_PRINTED]:
            print_progress(f"{block.node} was blocked for {block.cpu_s:.3f} s: {block.where}")
        longest_s = blocks[0].cpu_s if blocks else TICK_S
        return [
            Measurement("Elections", count_elections(folder, nodes) - elections_before, ""),
            Measurement("Lapsed leases", lapsed, ""),
            Measurement("Longest block of an event loop, in CPU time", longest_s, "s"),
            *progress,
        ]


async def _create_large_namespace(nodes: Nodes, size: Size) -> list[ZonedExecutor]:
    shards_each = size.shards // size.executors
    policy = {"max_shards": 2 * size.shards, "max_shards_per_executor": 2 * shards_each}
    await nodes.request_leader("PUT", NAMESPACE_PATH, {"kind": "open", "policy": policy})
    for number in range(size.finished_drains):
        await nodes.request_leader("POST", f"{NAMESPACE_PATH}/hosts/host-deleted-{number}/drain")
    await declare_shards(nodes, size.shards)
    group = SimulatedGroup(
        nodes.urls, NAMESPACE, size.executors, shard_load=UTILIZATION / shards_each, join_spread_s=2
    )
    return [ZonedExecutor(group, n, f"zone-{n % ZONES}") for n in range(size.executors)]


async def _disturb(nodes: Nodes, fleet: Sequence[ZonedExecutor], size: Size) -> list[Measurement]:
    leader = await nodes.wait_for_leader()
    drained = [executor for executor in fleet if executor.zone == "zone-0"]
    owned_before = count_executors(drained).shards_owned
    began_at, cpu_before_s = time.monotonic(), cpu_s([nodes.pid(leader)])
    reader = Reader(nodes, began_at + size.seconds)
    async with asyncio.TaskGroup() as tasks:
        for path, interval_s in INTERVAL_S_BY_PATH.items():
            tasks.create_task(reader.repeat(repeat(nodes.api_urls[leader] + path), interval_s))
        await nodes.request_leader("POST", f"{NAMESPACE_PATH}/zones/zone-0/drain")
        keys = [f"{FAILING_PREFIX}-{number}" for number in range(size.failing_shards)]
        await nodes.request_leader("POST", f"{NAMESPACE_PATH}/shards", {"keys": keys})
    cores = (cpu_s([nodes.pid(leader)]) - cpu_before_s) / (time.monotonic() - began_at)
    moved = owned_before - count_executors(drained).shards_owned
    return [
        Measurement("The leader's CPU", 100 * cores, "% of a core"),
        Measurement("Shards in the zone", owned_before, ""),
        Measurement("Shards moved out of it", moved, ""),
        Measurement("Failed starts", sum(executor.failed_starts for executor in fleet), ""),
        Measurement("Slowest read", max(reader.durations_s), "s"),
        Measurement("Failed reads", reader.failed, ""),
    ]
