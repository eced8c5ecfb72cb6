"""Measures the nodes' CPU use with the default policy while no shard moves.

There are four fleets. Two consist of real executors, built on the client kit ("kits" in the table),
with and without the nodes' HTTP fast path. Two are larger and consist of simulated executors, which
only send the kit's requests; their heartbeats go to the leader, or through the followers.

Executors run in driver processes. Their `counts` say how many have joined, how many have lost a
lease, and how many shards they own.
"""

import asyncio
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, Cluster, running_cluster
from bench.capacity.kit import KitGroup
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from coordinator.core.model.policy import Policy
from tests.rig.results import Table, progress

SHARDS_PER_KIT_EXECUTOR: Final = 100
SHARDS_PER_SIMULATED_EXECUTOR: Final = 10
KIT_EXECUTORS_PER_DRIVER: Final = 250
"""With more, a driver's event loop lags and its executors report that they are saturated."""
STARTING_LEASE_S: Final = 60.0
"""The lease while shards start, when a driver process is too busy to renew the default lease."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one row for each kind of fleet."""
    samples = Samples()
    kit_row, simulated_row = f"{sizes.kit_executors:,} kits", f"{sizes.group_size:,} simulated"
    for row, module in (
        (kit_row, "coordinator"),
        (f"{kit_row}, nodes without the fast path", "bench.capacity.plain_node"),
    ):
        shards = sizes.kit_executors * SHARDS_PER_KIT_EXECUTOR
        async with running_cluster(folder, shards, sizes.policy, module=module) as cluster:
            await _start_kit_executors(cluster, sizes)
            await _sample(cluster, sizes, samples, row, sizes.kit_executors)
    for row, via_followers in (
        (simulated_row, False),
        (f"{simulated_row}, heartbeats through followers", True),
    ):
        async with running_cluster(
            folder, sizes.group_size * SHARDS_PER_SIMULATED_EXECUTOR, sizes.policy
        ) as cluster:
            await cluster.start_simulated(
                sizes.group_size, sizes.join_s, via_followers=via_followers
            )
            await cluster.until(lambda counts: counts.joined == sizes.group_size)
            await cluster.assign_shards()
            await _sample(cluster, sizes, samples, row, sizes.group_size)
    return samples.table("Executors at rest")


async def _start_kit_executors(cluster: Cluster, sizes: Sizes) -> None:
    """Start the executors, assign their shards under a long lease, and restore the usual lease."""
    names = [f"executor-{number}" for number in range(sizes.kit_executors)]
    for first in range(0, sizes.kit_executors, KIT_EXECUTORS_PER_DRIVER):
        driver_names = names[first : first + KIT_EXECUTORS_PER_DRIVER]
        group = KitGroup(
            cluster.nodes.urls,
            NAMESPACE,
            driver_names,
            shards_each=SHARDS_PER_KIT_EXECUTOR,
            join_s=sizes.join_s / 2,
        )
        await cluster.start_driver("bench.capacity.kit", group)
    await cluster.until(lambda counts: counts.joined == sizes.kit_executors)
    # Wait before raising the lease, because the claim window lasts for one lease.
    await cluster.until_recovered()
    await cluster.set_policy({"lease_ttl_s": STARTING_LEASE_S})
    await cluster.assign_shards()
    await cluster.set_policy({"lease_ttl_s": Policy().lease_ttl_s, **sizes.policy})


async def _sample(
    cluster: Cluster, sizes: Sizes, samples: Samples, row: str, executors: int
) -> None:
    """Add CPU samples to `row`. Raises RuntimeError if the fleet did not stay at rest."""
    await asyncio.sleep(sizes.settle_s)
    leader_before = await cluster.nodes.leader()
    for _ in range(sizes.rounds):
        leader, follower = await cluster.cpu_percent(sizes.cpu_window_s)
        progress(f"{row}: leader {leader:.1f} %, follower {follower:.1f} %")
        samples.add(row, "Leader", leader, "%")
        samples.add(row, "Leader per 1,000 executors", leader * 1_000 / executors, "%")
        samples.add(row, "Busier follower", follower, "%")
    counts = await cluster.count()
    has_same_leader = await cluster.nodes.leader() == leader_before
    if counts.lost or counts.shards != cluster.shards or not has_same_leader:
        raise RuntimeError(f"{row}: the fleet was not at rest: {counts}, {has_same_leader=}")
