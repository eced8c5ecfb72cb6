"""Measures the nodes' CPU use with the default policy while no shard moves.

There are four fleets. Two consist of real executors, built on the kit, with and without the nodes'
HTTP fast path. Two are larger and consist of simulated executors, which only send the kit's
requests; their heartbeats go to the leader, or through the followers.

Executors run in child processes, called drivers. `counts` is the drivers' report of how many
executors have joined, how many have lost a lease, and how many shards they own.
"""

import asyncio
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, Cluster, running_cluster
from bench.capacity.kit_driver import KitGroup
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from coordinator.core.model.policy import Policy
from tests.rig.results import Table, print_progress

SHARDS_PER_KIT_EXECUTOR: Final = 100
SHARDS_PER_SIMULATED_EXECUTOR: Final = 10
KIT_EXECUTORS_PER_DRIVER: Final = 250
"""With more, a driver's event loop lags and its executors report that they are saturated."""
STARTING_LEASE_S: Final = 60.0
"""The lease while shards start, when a driver process is too busy to renew the default lease."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one row for each kind of fleet."""
    samples = Samples()
    kit_row, simulated_row = (
        f"{sizes.kit_executor_count:,} real executors",
        f"{sizes.executors_per_group:,} simulated executors",
    )
    for row, node_module in (
        (kit_row, "coordinator"),
        (f"{kit_row}, nodes without the fast path", "bench.capacity.plain_node"),
    ):
        shard_count = sizes.kit_executor_count * SHARDS_PER_KIT_EXECUTOR
        async with running_cluster(
            folder, shard_count, sizes.policy, node_module=node_module
        ) as cluster:
            await _start_kit_executors(cluster, sizes)
            await _record_cpu(cluster, sizes, samples, row, sizes.kit_executor_count)
    for row, via_followers in (
        (simulated_row, False),
        (f"{simulated_row}, heartbeats through followers", True),
    ):
        async with running_cluster(
            folder, sizes.executors_per_group * SHARDS_PER_SIMULATED_EXECUTOR, sizes.policy
        ) as cluster:
            await cluster.start_simulated_group(
                sizes.executors_per_group, sizes.join_s, via_followers=via_followers
            )
            await cluster.wait_until(lambda counts: counts.joined == sizes.executors_per_group)
            await cluster.assign_shards()
            await _record_cpu(cluster, sizes, samples, row, sizes.executors_per_group)
    return samples.table("Executors at rest")


async def _start_kit_executors(cluster: Cluster, sizes: Sizes) -> None:
    """Start the executors, assign their shards under a long lease, and restore the usual lease."""
    names = [f"executor-{number}" for number in range(sizes.kit_executor_count)]
    for first in range(0, sizes.kit_executor_count, KIT_EXECUTORS_PER_DRIVER):
        driver_names = names[first : first + KIT_EXECUTORS_PER_DRIVER]
        group = KitGroup(
            cluster.nodes.urls,
            NAMESPACE,
            driver_names,
            shards_each=SHARDS_PER_KIT_EXECUTOR,
            join_s=sizes.join_s / 2,
        )
        await cluster.start_driver("bench.capacity.kit_driver", group)
    await cluster.wait_until(lambda counts: counts.joined == sizes.kit_executor_count)
    # Wait before raising the lease, because the claim window lasts for one lease.
    await cluster.wait_for_claim_window_to_close()
    await cluster.set_policy({"lease_ttl_s": STARTING_LEASE_S})
    await cluster.assign_shards()
    await cluster.set_policy({"lease_ttl_s": Policy().lease_ttl_s, **sizes.policy})


async def _record_cpu(
    cluster: Cluster, sizes: Sizes, samples: Samples, row: str, executor_count: int
) -> None:
    """Add CPU samples to `row`. Raises RuntimeError if the fleet did not stay at rest."""
    await asyncio.sleep(sizes.settle_s)
    leader_before = await cluster.nodes.wait_for_leader()
    for _ in range(sizes.rounds):
        leader_percent, follower_percent = await cluster.cpu_percent(sizes.cpu_window_s)
        print_progress(f"{row}: leader {leader_percent:.1f} %, follower {follower_percent:.1f} %")
        samples.add(row, "Leader", leader_percent, "%")
        samples.add(row, "Leader per 1,000 executors", leader_percent * 1_000 / executor_count, "%")
        samples.add(row, "Busier follower", follower_percent, "%")
    counts = await cluster.read_counts()
    has_same_leader = await cluster.nodes.wait_for_leader() == leader_before
    if counts.lost or counts.shards != cluster.shard_count or not has_same_leader:
        raise RuntimeError(f"{row}: the fleet was not at rest: {counts}, {has_same_leader=}")
