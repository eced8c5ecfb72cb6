"""The failover benchmark with `--fleet`: executors lose the leader of a secured cluster.

The nodes run the files of `shard-coordinator init`, and the namespace has the default lease. Each
round kills the leader and freezes the next one. The lost node is restarted after each failure.
"""

import asyncio
import signal
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, Cluster
from bench.capacity.kit_driver import KitGroup
from bench.cli import Result
from bench.samples import Samples
from tests.rig.deployed_nodes import DeployedNodes
from tests.rig.processes import Processes
from tests.rig.results import print_progress

SHARDS_PER_EXECUTOR: Final = 10
EXECUTORS_PER_DRIVER: Final = 500
JOINS_PER_S: Final = 12.0
"""Each join costs four TLS handshakes, and here one machine computes both sides of them."""
SETTLE_S: Final = 15.0
"""The wait after the first assignment or a node's restart."""
CPU_WINDOW_S: Final = 5.0
SIGNAL_BY_COLUMN: Final = {"Leader killed": signal.SIGKILL, "Leader frozen": signal.SIGSTOP}


async def measure(folder: Path, rounds: int, executor_count: int, real_count: int) -> Result:
    """Run all rounds on one fleet. Executors beyond `real_count` are simulated."""
    samples = Samples()
    async with Processes(folder) as processes:
        nodes = DeployedNodes(folder, processes)
        try:
            await nodes.start_all()
            cluster = Cluster(folder, processes, nodes, executor_count * SHARDS_PER_EXECUTOR)
            # The balancer still plans. Simulated executors cannot perform its moves.
            await cluster.create_namespace({"balancer": {"mode": "dry_run"}})
            await _start_executors(cluster, nodes, executor_count, real_count)
            for _ in range(rounds):
                for column in SIGNAL_BY_COLUMN:
                    await _record_failover(cluster, samples, column)
            lost = (await cluster.read_counts()).lost_lease
        finally:
            await nodes.close_connections()
    table = samples.to_table(heading=f"{executor_count:,} executors, {real_count:,} of them real")
    return Result({"failover-fleet": table}, [f"{lost} leases were lost"] if lost else [])


async def _start_executors(
    cluster: Cluster, nodes: DeployedNodes, count: int, real_count: int
) -> None:
    if count > real_count:
        await cluster.start_simulated_executors(count - real_count, count / JOINS_PER_S)
    names = [f"executor-{number}" for number in range(real_count)]
    for first in range(0, real_count, EXECUTORS_PER_DRIVER):
        group = KitGroup(
            nodes.urls,
            NAMESPACE,
            names[first : first + EXECUTORS_PER_DRIVER],
            shards_each=SHARDS_PER_EXECUTOR,
            join_spread_s=count / JOINS_PER_S,
            ca_file=nodes.ca_file,
            token_file=nodes.token_file("executor"),
        )
        await cluster.start_driver("bench.capacity.kit_driver", group)
    await cluster.wait_for_counts(lambda counts: counts.joined == count)
    await cluster.allow_and_await_assignment()


async def _record_failover(cluster: Cluster, samples: Samples, column: str) -> None:
    await asyncio.sleep(SETTLE_S)
    leader_percent = (await cluster.measure_cpu(CPU_WINDOW_S)).leader_percent
    renewed_s, lost = await cluster.fail_leader(SIGNAL_BY_COLUMN[column])
    print_progress(f"{column}: {lost} leases lost, and the others renewed after {renewed_s:.1f} s")
    samples.add("Leader's CPU before", column, leader_percent, "%")
    samples.add("Until every lease is renewed", column, renewed_s, "s")
    samples.add("Leases lost", column, lost)
