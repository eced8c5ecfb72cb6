"""No two executors may act on a shard at once, under random partitions, moves and drains.

Three executors with callbacks of random duration run against a real node on virtual time. A checker
calls `may_act()` on every shard handle every 5 ms.
"""

import asyncio
import contextlib
import random

import pytest

from shard_coordinator import ShardCoordinatorError
from shard_coordinator.testing import LocalCluster
from tests.client.cluster import SHORT_LEASE_POLICY

KEYS = [f"k{number}" for number in range(12)]
NAMES = ("e1", "e2", "e3")
FAULTS_S = 10.0
CHECK_INTERVAL_S = 0.005


class OwnershipChecker:
    """Tracks all shard handles and checks which may act."""

    def __init__(self):
        self.handles = {}  # key -> (executor, handle id) -> handle
        self.check_count = 0
        self.holders = set()  # each (key, executor) that was seen acting
        self.epochs = {}  # the latest, by key

    def record(self, executor, shard):
        self.handles.setdefault(shard.key, {})[executor, id(shard)] = shard
        assert shard.epoch >= self.epochs.get(shard.key, 0), "epochs only grow"
        self.epochs[shard.key] = shard.epoch

    async def watch(self):
        while True:
            for key, handles in self.handles.items():
                acting = [holder for holder, shard in handles.items() if shard.may_act()]
                assert len(acting) <= 1, f"{key}: {acting}"
                self.holders.update((key, executor) for executor, _ in acting)
            self.check_count += 1
            await asyncio.sleep(CHECK_INTERVAL_S)


async def inject_faults(rng, cluster):
    """Inject random faults and operator actions for `FAULTS_S`."""
    operator, namespace = cluster.operator(), cluster.namespace
    end = cluster.now() + FAULTS_S
    while cluster.now() < end:
        match rng.randrange(4):
            case 0:
                name = rng.choice(NAMES)
                cluster.cut(name)
                asyncio.get_running_loop().call_later(
                    rng.choice([0.3, 1.0, 2.5]), cluster.heal, name
                )
            case 1 | 2:
                key, name = rng.choice(KEYS), rng.choice(NAMES)
                with contextlib.suppress(ShardCoordinatorError):  # gone, or moving already
                    await operator.move_shard(namespace, key, name, reason="test")
            case _:
                host = f"host-{rng.choice(NAMES)}"
                drain = await operator.drain_host(namespace, host, reason="test", force=True)
                await asyncio.sleep(rng.uniform(0.0, 0.3))
                assert drain.id
                await operator.undrain_host(namespace, host)
        await asyncio.sleep(rng.uniform(0.0, 0.2))


@pytest.mark.parametrize("seed", [1, 2])
async def test_two_executors_never_act_on_a_shard_at_once(seed):
    rng = random.Random(seed)
    checker = OwnershipChecker()

    def executor(cluster, name):
        async def start(shard):
            checker.record(name, shard)
            await asyncio.sleep(rng.choice([0.0, 0.0, 0.05, 0.3]))

        async def stop(_):
            await asyncio.sleep(rng.choice([0.0, 0.0, 0.05, 2.0]))

        return cluster.executor(name, on_start=start, on_stop=stop, leave_timeout_s=0.5)

    async with LocalCluster(policy=SHORT_LEASE_POLICY, seed=seed) as cluster:
        await cluster.declare(*KEYS)
        async with (
            executor(cluster, "e1") as e1,
            executor(cluster, "e2") as e2,
            executor(cluster, "e3") as e3,
        ):
            watching = asyncio.create_task(checker.watch())
            await inject_faults(rng, cluster)
            for name in NAMES:
                cluster.heal(name)

            def everything_runs_once():
                running = [key for executor in (e1, e2, e3) for key in executor.running()]
                return sorted(running) == sorted(KEYS)

            await cluster.until(everything_runs_once, within_s=15)
            assert not watching.done(), watching.exception()
            watching.cancel()
    assert checker.check_count > FAULTS_S / CHECK_INTERVAL_S / 2  # the checker kept running
    assert len(checker.holders) > len(KEYS)  # shards did change hands
