"""Grows a fleet until the cluster refuses joins, and then kills leaders and executors."""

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
from tests.rig.results import Table, progress
from tests.rig.simulated_executors import Group, SimulatedExecutor, simulate

SETTINGS: Final = Path(__file__).parents[2] / "configs" / "large-fleet.toml"
DEFAULT: Final = "Default settings"
LARGE: Final = "`large-fleet.toml`"
SHARDS_EACH: Final = 10
"""Shards per executor, if all are admitted."""


async def measure(folder: Path, sizes: Sizes) -> Table:
    """Return one column for each kind of settings."""
    samples = Samples()
    for _ in range(sizes.rounds):
        await _default_round(folder, sizes, samples)
    await _large_rounds(folder, sizes, samples)
    return samples.table()


async def _default_round(folder: Path, sizes: Sizes, samples: Samples) -> None:
    shards = sizes.groups * sizes.group * SHARDS_EACH
    async with running_cluster(folder, shards, sizes.policy) as cluster:
        await _grow(cluster, sizes, sizes.groups * sizes.group, patience_s=sizes.window_s)
        await cluster.place()
        await _record_size(cluster, samples, DEFAULT, sizes.window_s)
        await _kill_leader(cluster, samples, DEFAULT)


async def _large_rounds(folder: Path, sizes: Sizes, samples: Samples) -> None:
    """Run all rounds on one fleet. The executors that will crash run in this process."""
    settings = tomllib.loads(SETTINGS.read_text(encoding="utf-8"))
    policy = {**settings["namespaces"][NAMESPACE]["policy"], **sizes.policy}
    interval_s, executors = policy["heartbeat_interval_s"], sizes.groups * sizes.group
    async with (
        running_cluster(
            folder, executors * SHARDS_EACH, policy, limits=settings["limits"]
        ) as cluster,
        simulate(Group(cluster.nodes.urls, NAMESPACE, sizes.rounds, join_s=0.0)) as victims,
    ):
        await _grow(cluster, sizes, executors - len(victims), patience_s=TIMEOUT_S / 3)
        await cluster.place(lambda: sum(len(victim.epochs) for victim in victims))
        for _ in range(sizes.rounds):
            await _record_size(cluster, samples, LARGE, interval_s * 2 / 3, others=len(victims))
            await _kill_leader(cluster, samples, LARGE)
        # The victims joined together, so these delays fall on different parts of the interval.
        crashes = [
            _crash(cluster, victim, delay_s=interval_s * (1 + number / len(victims)))
            for number, victim in enumerate(victims)
        ]
        for seconds in await asyncio.gather(*crashes):
            samples.add("Executor's crash until its shards have new owners", LARGE, seconds, "s")


async def _grow(cluster: Cluster, sizes: Sizes, executors: int, patience_s: float) -> None:
    """Add groups, until one has not joined `patience_s` after its last executor started."""
    with contextlib.suppress(TimeoutError):
        for total in reversed(range(executors, 0, -sizes.group)):
            await cluster.simulate(min(total, sizes.group), sizes.join_s)
            await _until_joined(cluster, total, sizes.join_s + patience_s)


async def _until_joined(cluster: Cluster, total: int, timeout_s: float) -> None:
    await cluster.until(lambda counts: counts.joined == total, timeout_s)
    progress(f"{total:,} executors have joined")


async def _record_size(
    cluster: Cluster, samples: Samples, column: str, window_s: float, others: int = 0
) -> None:
    leader, _ = await cluster.cpu_percent(window_s)
    counts = await cluster.count()
    progress(f"{column}: {counts}, leader {leader:.1f} %")
    samples.add("Executors with a lease", column, counts.joined - counts.lost + others)
    samples.add("Leader's CPU", column, leader, "%")


async def _kill_leader(cluster: Cluster, samples: Samples, column: str) -> None:
    """Kill the leader, wait until every lease is renewed or lost, and restart the node."""
    nodes, lost_before = cluster.nodes, (await cluster.count()).lost
    leader = await nodes.leader()
    await nodes.kill(leader)
    killed_at = time.monotonic()
    await cluster.until(lambda counts: counts.renewed_at > killed_at)
    seconds, lost = time.monotonic() - killed_at, (await cluster.count()).lost - lost_before
    progress(f"{column}: {lost} leases lost, and the others renewed after {seconds:.1f} s")
    samples.add("Leader's kill until every lease is renewed", column, seconds, "s")
    samples.add("Leases lost by that kill", column, lost)
    await nodes.start(leader)
    await nodes.ready([leader])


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
    response = await cluster.nodes.request_ok("GET", f"{PATH}/shards/{key}/owner")
    return decoded(response, OwnerAnswer).executor
