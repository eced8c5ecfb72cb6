"""No two executors may act on a shard at once, under random partitions, moves and drains.

Three executors with callbacks of random duration run against a real node on virtual time. A checker
calls `may_act()` on every shard handle every 5 ms.
"""

import asyncio
import contextlib
import random
from collections import defaultdict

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
        self.executors_by_handle = {}
        self.start_epochs = defaultdict(list)  # by key
        self.check_count = 0
        self.owners_seen = set()  # each (key, executor) that was seen acting

    def record_start(self, executor, shard):
        self.executors_by_handle[shard] = executor
        self.start_epochs[shard.key].append(shard.epoch)

    async def watch(self):
        while True:
            owners = {}
            for shard, executor in self.executors_by_handle.items():
                if shard.may_act():
                    assert shard.key not in owners, f"{shard} also runs on {owners[shard.key]}"
                    owners[shard.key] = executor
            self.owners_seen.update(owners.items())
            self.check_count += 1
            await asyncio.sleep(CHECK_INTERVAL_S)


async def inject_faults(rng, cluster):
    """Inject random faults and operator actions for `FAULTS_S`."""
    operator, namespace = cluster.operator(), cluster.namespace
    end = cluster.now() + FAULTS_S
    while cluster.now() < end:
        match rng.choice(["partition", "move", "move", "drain"]):
            case "partition":
                name, duration_s = rng.choice(NAMES), rng.choice([0.3, 1.0, 2.5])
                cluster.cut(name)  # from the coordinator, until `heal`
                asyncio.get_running_loop().call_later(duration_s, cluster.heal, name)
            case "move":
                key, name = rng.choice(KEYS), rng.choice(NAMES)
                with contextlib.suppress(ShardCoordinatorError):  # gone, or moving already
                    await operator.move_shard(namespace, key, name, reason="test")
            case "drain":
                host = f"host-{rng.choice(NAMES)}"  # as `cluster.executor` names the hosts
                await operator.drain_host(namespace, host, reason="test", force=True)
                await asyncio.sleep(rng.uniform(0.0, 0.3))
                await operator.undrain_host(namespace, host)
        await asyncio.sleep(rng.uniform(0.0, 0.2))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, 2])
async def test_two_executors_never_act_on_a_shard_at_once(seed):
    rng = random.Random(seed)
    checker = OwnershipChecker()

    def new_executor(cluster, name):
        async def start(shard):
            checker.record_start(name, shard)
            await asyncio.sleep(rng.choice([0.0, 0.0, 0.05, 0.3]))

        async def stop(_):
            await asyncio.sleep(rng.choice([0.0, 0.0, 0.05, 2.0]))

        return cluster.executor(name, on_start=start, on_stop=stop, leave_timeout_s=0.5)

    async with LocalCluster(policy=SHORT_LEASE_POLICY, seed=seed) as cluster:
        await cluster.declare(*KEYS)
        async with (
            new_executor(cluster, "e1") as e1,
            new_executor(cluster, "e2") as e2,
            new_executor(cluster, "e3") as e3,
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
    assert len(checker.owners_seen) > len(KEYS)  # shards did change owners
    for epochs in checker.start_epochs.values():
        assert epochs == sorted(epochs)
