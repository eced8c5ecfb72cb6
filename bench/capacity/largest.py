"""Grows a fleet until the cluster refuses joins, and then kills leaders and executors.

A cluster refuses joins when its leader is short of CPU time or connections. A fleet of simulated
executors, 10,000 in the full run, tries to join two clusters: one with the default settings, and
one with those of configs/large-fleet.toml. For each, a table shows:

- how many executors were admitted and still hold a lease;
- the leader's CPU use, in percent of one core;
- the time from killing the leader until every lease is renewed;
- with the large settings only, the time from an executor's crash until others own its shards.

Executors start in groups, each in a child process called a driver. The few that the benchmark
crashes, called victims, run in this process. No shard is assigned until the joins are over.
"""

import asyncio
import contextlib
import signal
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.capacity.cluster import (
    NAMESPACE,
    NAMESPACE_PATH,
    POLL_INTERVAL_S,
    TIMEOUT_S,
    Cluster,
    running_cluster,
)
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from shard_coordinator.wire.protocol import OwnerAnswer, decoded
from tests.rig.results import Table, print_progress
from tests.rig.simulated_executors import SimulatedExecutor, SimulatedGroup, running_simulated_group

LARGE_SETTINGS: Final = Path(__file__).parents[2] / "configs" / "large-fleet.toml"
DEFAULT_COLUMN: Final = "Default settings"
LARGE_COLUMN: Final = "`large-fleet.toml`"
SHARDS_PER_EXECUTOR: Final = 10
"""The namespace has this many shards for each executor that tries to join, admitted or not."""
LARGE_JOIN_GRACE_S: Final = 60.0
"""With the large settings, how long a group's refused executors get to retry their joins."""
LARGE_CPU_WINDOW_FRACTION: Final = 2 / 3
"""With the large settings, a CPU measurement lasts for this fraction of the heartbeat interval."""


async def measure_default(folder: Path, sizes: Sizes) -> Table:
    """Return the table for the default settings."""
    samples = Samples()
    for _ in range(sizes.rounds):
        await _measure_default_settings(folder, sizes, samples)
    return samples.to_table()


async def _measure_default_settings(folder: Path, sizes: Sizes, samples: Samples) -> None:
    """Run one round on a new cluster with default settings, which may refuse some executors."""
    executor_count = sizes.group_count * sizes.executors_per_group
    shard_count = executor_count * SHARDS_PER_EXECUTOR
    async with running_cluster(folder, shard_count, sizes.policy_overrides) as cluster:
        # Refusals are expected here, so refused executors get little time to retry: as long as one
        # CPU measurement, which is 5 s in the full run.
        await _grow_fleet(cluster, sizes, executor_count, grace_s=sizes.cpu_window_s)
        await cluster.allow_and_await_assignment()
        await _record_size_and_cpu(cluster, samples, DEFAULT_COLUMN, sizes.cpu_window_s)
        await _record_leader_failover(cluster, samples, DEFAULT_COLUMN)


async def measure_large(folder: Path, sizes: Sizes) -> Table:
    """Run all rounds on one cluster with the large settings. Then crash `rounds` victims."""
    samples = Samples()
    settings = tomllib.loads(LARGE_SETTINGS.read_text(encoding="utf-8"))
    policy = {**settings["namespaces"][NAMESPACE]["policy"], **sizes.policy_overrides}
    heartbeat_interval_s = policy["heartbeat_interval_s"]
    cpu_window_s = LARGE_CPU_WINDOW_FRACTION * heartbeat_interval_s
    executor_count = sizes.group_count * sizes.executors_per_group
    shard_count = executor_count * SHARDS_PER_EXECUTOR
    async with running_cluster(folder, shard_count, policy, limits=settings["limits"]) as cluster:
        victim_group = SimulatedGroup(
            cluster.nodes.urls, NAMESPACE, executor_count=sizes.rounds, join_spread_s=0.0
        )
        async with running_simulated_group(victim_group) as victims:
            await _grow_fleet(
                cluster, sizes, executor_count - len(victims), grace_s=LARGE_JOIN_GRACE_S
            )
            await cluster.allow_and_await_assignment(local_executors=victims)
            for _ in range(sizes.rounds):
                await _record_size_and_cpu(
                    cluster, samples, LARGE_COLUMN, cpu_window_s, local_executor_count=len(victims)
                )
                await _record_leader_failover(cluster, samples, LARGE_COLUMN)
            await _record_executor_failovers(cluster, samples, victims, heartbeat_interval_s)
    return samples.to_table()


async def _grow_fleet(cluster: Cluster, sizes: Sizes, executor_count: int, grace_s: float) -> None:
    """Start this many simulated executors in groups, or as many as the cluster admits.

    Stops early if a group has not fully joined `grace_s` after its last executor started.
    """
    full_groups, remainder = divmod(executor_count, sizes.executors_per_group)
    group_sizes = [sizes.executors_per_group] * full_groups
    if remainder:
        group_sizes.insert(0, remainder)
    started = 0
    with contextlib.suppress(TimeoutError):
        for group_size in group_sizes:
            await cluster.start_simulated_executors(group_size, sizes.join_spread_s)
            started += group_size
            await _wait_until_joined(cluster, started, sizes.join_spread_s + grace_s)


async def _wait_until_joined(cluster: Cluster, executor_count: int, timeout_s: float) -> None:
    await cluster.wait_for_counts(lambda counts: counts.joined == executor_count, timeout_s)
    print_progress(f"{executor_count:,} executors have joined")


async def _record_size_and_cpu(
    cluster: Cluster,
    samples: Samples,
    column: str,
    window_s: float,
    local_executor_count: int = 0,
) -> None:
    leader_percent = (await cluster.measure_cpu(window_s)).leader_percent
    counts = await cluster.read_counts()
    print_progress(f"{column}: {counts}, leader {leader_percent:.1f} %")
    # The drivers' counts do not include the executors in this process.
    with_lease = counts.joined - counts.lost_lease + local_executor_count
    samples.add("Executors with a lease", column, with_lease)
    samples.add("Leader's CPU", column, leader_percent, "%")


async def _record_leader_failover(cluster: Cluster, samples: Samples, column: str) -> None:
    failover_s, lost = await cluster.fail_leader(signal.SIGKILL)
    print_progress(f"{column}: {lost} leases lost, and the others renewed after {failover_s:.1f} s")
    samples.add("Leader killed: until every lease is renewed", column, failover_s, "s")
    samples.add("Leader killed: leases lost", column, lost)


async def _record_executor_failovers(
    cluster: Cluster,
    samples: Samples,
    victims: Sequence[SimulatedExecutor],
    heartbeat_interval_s: float,
) -> None:
    """Crash every victim, and record one sample for each."""
    # Failover time depends on how recent the last heartbeat was. The victims joined together, so
    # these delays spread their crashes evenly over one heartbeat interval.
    failovers = []
    for number, victim in enumerate(victims):
        delay_s = heartbeat_interval_s * (1 + number / len(victims))
        failovers.append(_time_executor_failover(cluster, victim, delay_s))
    row = "Executor crashed: until its shards have new owners"
    for failover_s in await asyncio.gather(*failovers):
        samples.add(row, LARGE_COLUMN, failover_s, "s")


async def _time_executor_failover(
    cluster: Cluster, victim: SimulatedExecutor, delay_s: float
) -> float:
    """Crash an executor after a delay, and return the seconds until others own its shards."""
    await asyncio.sleep(delay_s)
    if not victim.epoch_by_shard or victim.has_lost_lease:
        raise RuntimeError(f"{victim.name} has no shards or no lease before its crash")
    victim.crash()
    crashed_at = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        for key in victim.epoch_by_shard:  # the shards that it owned when it crashed
            while await _look_up_owner(cluster, key) == victim.name:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S / 2)
    return time.monotonic() - crashed_at


async def _look_up_owner(cluster: Cluster, key: str) -> str:
    response = await cluster.nodes.request_leader("GET", f"{NAMESPACE_PATH}/shards/{key}/owner")
    return decoded(response, OwnerAnswer).executor
