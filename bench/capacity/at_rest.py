"""Measures the nodes' CPU use with the default policy while no shard moves.

Each of the table's four rows is a new cluster:

- Real executors, built on the kit.
- The same, with the nodes' HTTP fast path disabled.
- Many more simulated executors, which send the kit's requests but run no shards.
- The same, with heartbeats sent to the followers, which relay them to the leader.

CPU use is in percent of one core. Executors run in child processes, called drivers, whose CPU time
is not counted.
"""

import asyncio
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, TIMEOUT_S, Cluster, running_cluster
from bench.capacity.kit_driver import KitGroup
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from coordinator.core.model.policy import Policy
from tests.rig.results import Table, print_progress

SHARDS_PER_REAL_EXECUTOR: Final = 100
SHARDS_PER_SIMULATED_EXECUTOR: Final = 10
REAL_EXECUTORS_PER_DRIVER: Final = 250
"""With more, a driver's event loop lags and its executors report that they are saturated."""
STARTING_LEASE_S: Final = 60.0
"""The lease while shards start, when a driver process is too busy to renew the default lease."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one row for each kind of fleet."""
    samples = Samples()
    real_row = f"{sizes.real_executor_count:,} real executors"
    node_module_by_row = {
        real_row: "coordinator",
        f"{real_row}, nodes without the fast path": "bench.capacity.node_without_fast_path",
    }
    shard_count = sizes.real_executor_count * SHARDS_PER_REAL_EXECUTOR
    for row, node_module in node_module_by_row.items():
        async with running_cluster(
            folder, shard_count, sizes.policy_overrides, node_module=node_module
        ) as cluster:
            await _start_real_executors(cluster, sizes)
            await _record_cpu(cluster, sizes, samples, row, sizes.real_executor_count)

    simulated_row = f"{sizes.executors_per_group:,} simulated executors"
    shard_count = sizes.executors_per_group * SHARDS_PER_SIMULATED_EXECUTOR
    for via_followers in (False, True):
        row = f"{simulated_row}, heartbeats through followers" if via_followers else simulated_row
        async with running_cluster(folder, shard_count, sizes.policy_overrides) as cluster:
            await _start_simulated_executors(cluster, sizes, via_followers=via_followers)
            await _record_cpu(cluster, sizes, samples, row, sizes.executors_per_group)
    return samples.to_table(heading="Executors at rest")


async def _start_simulated_executors(
    cluster: Cluster, sizes: Sizes, *, via_followers: bool
) -> None:
    """Start the executors, and assign their shards once all have joined."""
    await cluster.start_simulated_executors(
        sizes.executors_per_group, sizes.join_spread_s, heartbeats_via_followers=via_followers
    )
    await cluster.wait_for_counts(lambda counts: counts.joined == sizes.executors_per_group)
    await cluster.allow_and_await_assignment()


async def _start_real_executors(cluster: Cluster, sizes: Sizes) -> None:
    """Start the executors, assign their shards under a long lease, and restore the usual lease."""
    names = [f"executor-{number}" for number in range(sizes.real_executor_count)]
    for first in range(0, sizes.real_executor_count, REAL_EXECUTORS_PER_DRIVER):
        names_in_driver = names[first : first + REAL_EXECUTORS_PER_DRIVER]
        group = KitGroup(
            cluster.nodes.urls,
            NAMESPACE,
            names_in_driver,
            shards_each=SHARDS_PER_REAL_EXECUTOR,
            join_spread_s=sizes.join_spread_s / 2,  # far fewer join than in a simulated group
        )
        await cluster.start_driver("bench.capacity.kit_driver", group)
    await cluster.wait_for_counts(lambda counts: counts.joined == sizes.real_executor_count)
    # Wait before raising the lease, because the claim window lasts for one lease.
    await cluster.wait_for_claim_window_to_close()
    await cluster.change_policy({"lease_ttl_s": STARTING_LEASE_S})
    await asyncio.sleep(sizes.settle_s)  # an executor gets the longer lease with its next heartbeat
    await cluster.allow_and_await_assignment()
    await asyncio.sleep(sizes.settle_s)  # the drivers stay busy while they report the new shards
    default_lease_s = Policy().lease_ttl_s
    await cluster.change_policy({"lease_ttl_s": default_lease_s, **sizes.policy_overrides})


async def _wait_for_rest(cluster: Cluster, sizes: Sizes) -> int:
    """Wait until no shard has stopped for `settle_s`, and return the number of stops so far.

    A driver's event loop lags while all its shards start, so the balancer may move some of them.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            stops = (await cluster.read_counts()).stops
            await asyncio.sleep(sizes.settle_s)
            if (await cluster.read_counts()).stops == stops:
                print_progress(f"at rest, after {stops} stops")
                return stops


async def _record_cpu(
    cluster: Cluster, sizes: Sizes, samples: Samples, row: str, executor_count: int
) -> None:
    """Add CPU samples to `row`. Raises RuntimeError if the fleet did not stay at rest."""
    stops_before = await _wait_for_rest(cluster, sizes)
    leader_before = await cluster.nodes.wait_for_leader()
    for _ in range(sizes.rounds):
        leader_percent, follower_percent = await cluster.measure_cpu(sizes.cpu_window_s)
        print_progress(f"{row}: leader {leader_percent:.1f} %, follower {follower_percent:.1f} %")
        samples.add(row, "Leader", leader_percent, "%")
        samples.add(row, "Leader per 1,000 executors", leader_percent * 1_000 / executor_count, "%")
        samples.add(row, "Busier follower", follower_percent, "%")
    counts = await cluster.read_counts()
    has_same_leader = await cluster.nodes.wait_for_leader() == leader_before
    has_kept_shards = (counts.stops, counts.shards_owned) == (stops_before, cluster.shard_count)
    if counts.lost_lease or not has_kept_shards or not has_same_leader:
        raise RuntimeError(f"{row}: the fleet was not at rest: {counts}, {has_same_leader=}")
