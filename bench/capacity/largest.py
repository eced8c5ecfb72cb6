"""Grows a fleet until the cluster refuses joins, and then kills leaders and executors.

The same number of simulated executors tries to join with the default settings, and with those of
configs/large-fleet.toml. The table shows how many hold a lease, the leader's CPU use, and the time
to recover from a killed leader. With the large settings it also times the failover of an executor.

Executors start in groups, each in a child process called a driver. In the `counts` that drivers
report, `lost` is the number whose lease ran out, and `renewed_at` the time of the oldest renewal of
a lease that is still valid.
"""

import asyncio
import contextlib
import time
import tomllib
from pathlib import Path
from typing import Final

from bench.capacity.cluster import NAMESPACE, PATH, POLL_S, TIMEOUT_S, Cluster, running_cluster
from bench.capacity.sizes import Sizes
from bench.samples import Samples
from shard_coordinator.protocol import OwnerAnswer, decoded
from tests.rig.results import Table, print_progress
from tests.rig.simulated_executors import Group, SimulatedExecutor, simulate

LARGE_SETTINGS: Final = Path(__file__).parents[2] / "configs" / "large-fleet.toml"
DEFAULT_COLUMN: Final = "Default settings"
LARGE_COLUMN: Final = "`large-fleet.toml`"
SHARDS_EACH: Final = 10
"""Shards per executor, if all are admitted."""
LARGE_JOIN_GRACE_S: Final = 60.0
"""With the large settings, how long a group's refused executors get to retry their joins."""
LARGE_CPU_WINDOW_INTERVALS: Final = 2 / 3
"""With the large settings, the length of a CPU measurement in heartbeat intervals: 10 s of 15 s."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one column for each kind of settings."""
    samples = Samples()
    for _ in range(sizes.rounds):
        await _default_round(folder, sizes, samples)
    await _large_rounds(folder, sizes, samples)
    return samples.table()


async def _default_round(folder: Path, sizes: Sizes, samples: Samples) -> None:
    """Run one round on a new cluster with default settings, which may refuse some executors."""
    executor_count = sizes.group_count * sizes.executors_per_group
    async with running_cluster(folder, executor_count * SHARDS_EACH, sizes.policy) as cluster:
        await _grow_fleet(cluster, sizes, executor_count, grace_s=sizes.cpu_window_s)
        await cluster.assign_shards()
        await _record_size_and_cpu(cluster, samples, DEFAULT_COLUMN, sizes.cpu_window_s)
        await _kill_leader(cluster, samples, DEFAULT_COLUMN)


async def _large_rounds(folder: Path, sizes: Sizes, samples: Samples) -> None:
    """Run all rounds on one fleet with the large settings, and then crash one executor per round.

    Those executors, the victims, run in this process. The drivers' counts do not include them.
    """
    settings = tomllib.loads(LARGE_SETTINGS.read_text(encoding="utf-8"))
    policy = {**settings["namespaces"][NAMESPACE]["policy"], **sizes.policy}
    interval_s = policy["heartbeat_interval_s"]
    executor_count = sizes.group_count * sizes.executors_per_group
    async with (
        running_cluster(
            folder, executor_count * SHARDS_EACH, policy, limits=settings["limits"]
        ) as cluster,
        simulate(
            Group(cluster.nodes.urls, NAMESPACE, executors=sizes.rounds, join_s=0.0)
        ) as victims,
    ):
        await _grow_fleet(cluster, sizes, executor_count - len(victims), grace_s=LARGE_JOIN_GRACE_S)
        # `victim.epochs` has one entry for each shard that the victim owns.
        await cluster.assign_shards(lambda: sum(len(victim.epochs) for victim in victims))
        for _ in range(sizes.rounds):
            await _record_size_and_cpu(
                cluster,
                samples,
                LARGE_COLUMN,
                window_s=interval_s * LARGE_CPU_WINDOW_INTERVALS,
                executors_outside_drivers=len(victims),
            )
            await _kill_leader(cluster, samples, LARGE_COLUMN)
        # Failover time depends on how recent the last heartbeat was. The victims joined together,
        # so these delays spread their crashes evenly over one heartbeat interval.
        crashes = [
            _crash(cluster, victim, delay_s=interval_s * (1 + number / len(victims)))
            for number, victim in enumerate(victims)
        ]
        for seconds in await asyncio.gather(*crashes):
            samples.add(
                "Executor crashed: until its shards have new owners", LARGE_COLUMN, seconds, "s"
            )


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
            await cluster.start_simulated_group(group_size, sizes.join_s)
            started += group_size
            await _wait_until_joined(cluster, started, sizes.join_s + grace_s)


async def _wait_until_joined(cluster: Cluster, executor_count: int, timeout_s: float) -> None:
    await cluster.wait_until(lambda counts: counts.joined == executor_count, timeout_s)
    print_progress(f"{executor_count:,} executors have joined")


async def _record_size_and_cpu(
    cluster: Cluster,
    samples: Samples,
    column: str,
    window_s: float,
    executors_outside_drivers: int = 0,
) -> None:
    leader_percent, _ = await cluster.cpu_percent(window_s)
    counts = await cluster.read_counts()
    print_progress(f"{column}: {counts}, leader {leader_percent:.1f} %")
    samples.add(
        "Executors with a lease", column, counts.joined - counts.lost + executors_outside_drivers
    )
    samples.add("Leader's CPU", column, leader_percent, "%")


async def _kill_leader(cluster: Cluster, samples: Samples, column: str) -> None:
    """Kill the leader, wait until every lease is renewed or lost, and restart the node."""
    nodes, lost_before = cluster.nodes, (await cluster.read_counts()).lost
    leader = await nodes.wait_for_leader()
    await nodes.kill(leader)
    killed_at = time.monotonic()
    await cluster.wait_until(lambda counts: counts.renewed_at > killed_at)
    seconds, lost = time.monotonic() - killed_at, (await cluster.read_counts()).lost - lost_before
    print_progress(f"{column}: {lost} leases lost, and the others renewed after {seconds:.1f} s")
    samples.add("Leader killed: until every lease is renewed", column, seconds, "s")
    samples.add("Leader killed: leases lost", column, lost)
    await nodes.start(leader)
    await nodes.wait_until_ready([leader])


async def _crash(cluster: Cluster, victim: SimulatedExecutor, delay_s: float) -> float:
    """Crash an executor, and return the seconds until other executors own all its shards."""
    await asyncio.sleep(delay_s)
    if not victim.epochs or victim.has_lapsed:
        raise RuntimeError(f"{victim.name} has no shards or no lease before its crash")
    victim.crash()
    crashed_at = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        for key in victim.epochs:
            while await _owner(cluster, key) == victim.name:  # noqa: ASYNC110 - another process
                await asyncio.sleep(POLL_S / 2)
    return time.monotonic() - crashed_at


async def _owner(cluster: Cluster, key: str) -> str:
    response = await cluster.nodes.request_leader("GET", f"{PATH}/shards/{key}/owner")
    return decoded(response, OwnerAnswer).executor
