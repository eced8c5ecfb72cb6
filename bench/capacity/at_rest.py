"""Measures the nodes' CPU use with the default policy while no shard moves."""

import asyncio
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, Cluster, running_cluster
from bench.capacity.kit import Part
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from coordinator.core.model.policy import Policy
from tests.rig.results import Table, progress

KIT_SHARDS: Final = 100
SIMULATED_SHARDS: Final = 10
"""Shards per executor, like `KIT_SHARDS`."""
KIT_PER_PROCESS: Final = 250
"""With more, a driver's event loop lags and its executors report that they are saturated."""
STARTING_LEASE_S: Final = 60.0
"""The kit's drivers are too busy for the default lease while they start their shards."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one row for each kind of fleet."""
    samples = Samples()
    kits, simulated = f"{sizes.kit:,} kits", f"{sizes.group:,} simulated"
    for row, module in (
        (kits, "coordinator"),
        (f"{kits}, nodes without the fast path", "bench.capacity.plain_node"),
    ):
        shards = sizes.kit * KIT_SHARDS
        async with running_cluster(folder, shards, sizes.policy, module=module) as cluster:
            await _start_kits(cluster, sizes)
            await _sample(cluster, sizes, samples, row, sizes.kit)
    for row, via_followers in (
        (simulated, False),
        (f"{simulated}, heartbeats through followers", True),
    ):
        async with running_cluster(folder, sizes.group * SIMULATED_SHARDS, sizes.policy) as cluster:
            await cluster.simulate(sizes.group, sizes.join_s, via_followers=via_followers)
            await cluster.until(lambda counts: counts.joined == sizes.group)
            await cluster.place()
            await _sample(cluster, sizes, samples, row, sizes.group)
    return samples.table("Executors at rest")


async def _start_kits(cluster: Cluster, sizes: Sizes) -> None:
    names = [f"executor-{number}" for number in range(sizes.kit)]
    for first in range(0, sizes.kit, KIT_PER_PROCESS):
        some = names[first : first + KIT_PER_PROCESS]
        part = Part(cluster.nodes.urls, NAMESPACE, some, KIT_SHARDS, sizes.join_s / 2)
        await cluster.start_driver("bench.capacity.kit", part)
    await cluster.until(lambda counts: counts.joined == sizes.kit)
    await cluster.until_recovered()  # or the longer lease would lengthen the claim window
    await cluster.set_policy({"lease_ttl_s": STARTING_LEASE_S})
    await cluster.place()
    await cluster.set_policy({"lease_ttl_s": Policy().lease_ttl_s, **sizes.policy})


async def _sample(cluster: Cluster, sizes: Sizes, samples: Samples, row: str, count: int) -> None:
    await asyncio.sleep(sizes.settle_s)
    leader_before = await cluster.nodes.leader()
    for _ in range(sizes.rounds):
        leader, follower = await cluster.cpu_percent(sizes.window_s)
        progress(f"{row}: leader {leader:.1f} %, follower {follower:.1f} %")
        samples.add(row, "Leader", leader, "%")
        samples.add(row, "Leader per 1,000 executors", leader * 1_000 / count, "%")
        samples.add(row, "Busier follower", follower, "%")
    counts = await cluster.count()
    has_same_leader = await cluster.nodes.leader() == leader_before
    if counts.lost or counts.shards != cluster.shards or not has_same_leader:
        raise RuntimeError(f"{row}: the fleet was not at rest: {counts}, {has_same_leader=}")
