"""What a worker reports about its container's memory, and what balancing makes of it.

Sizes are in bytes of a limit of 1,000. The whole fleets run a real leader in virtual time.
"""

import asyncio
import contextlib

import pytest
from msgspec import UNSET

from shard_coordinator import Executor
from shard_coordinator.executor.loads.container_memory import SETTLING_S, ContainerMemory
from shard_coordinator.executor.loads.memory_group import MemoryUse
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import MemorySignals
from tests.client.callback_log import noop
from tests.client.fake_coordinator import FakeCoordinator

LIMIT = 1_000


class Container:
    def __init__(self):
        self.used, self.now = 100, 0.0
        self.memory = ContainerMemory(lambda: self.used and MemoryUse(self.used, LIMIT))

    def settle(self, held, used):
        self.used = used
        self.memory.report(self.now, held)
        self.now += SETTLING_S
        return self.memory.report(self.now, held)


def test_only_shards_that_join_others_are_measured_and_only_once_they_have_settled():
    container = Container()
    assert container.settle(0, 100) == MemorySignals(LIMIT, 100, 0, settled=0)
    assert container.settle(4, 900) == MemorySignals(LIMIT, 900, 800, settled=4)
    container.used = 902
    assert container.memory.report(container.now, 6) == MemorySignals(LIMIT, 902, 802, settled=4)
    assert container.settle(6, 910) == MemorySignals(LIMIT, 910, 810, 6, 2, of_arrivals=10)


def test_a_measurement_is_dropped_if_the_container_also_grows_without_arrivals():
    container = Container()
    container.settle(4, 300)
    assert container.settle(5, 350).of_arrivals == 50
    assert container.settle(5, 390).of_arrivals == 50
    assert container.settle(5, 500).arrivals == 0


def test_memory_that_shards_have_freed_counts_as_room():
    container = Container()
    container.settle(8, 900)
    assert container.settle(4, 900).used == 500


def test_nothing_is_reported_once_the_limit_is_gone():
    container = Container()
    container.used = None
    assert container.memory.report(0.0, 1) is UNSET


def in_container(executor, used):
    container = ContainerMemory(lambda: MemoryUse(used(), LIMIT))
    executor._components.heartbeats.body.container = container
    return executor


@pytest.mark.usefixtures("virtual_time")
async def test_memory_is_reported_from_the_first_heartbeat_on():
    fake = FakeCoordinator()
    fake.heartbeat_interval_s = 2.0
    executor = Executor("http://a", namespace="n", transport=fake, on_start=noop, on_stop=noop)
    async with in_container(executor, lambda: 100):
        await asyncio.sleep(0.1)
        assert ["memory" in one["process"] for one in fake.heartbeats] == [True]


class Worker:
    """Like CPython, it keeps the memory that its tenants have freed."""

    def __init__(self, cluster, name, loads, *, shard_bytes, model_bytes):
        self.tenants, self.most = set(), 0
        self.used = lambda: 100 + self.most * shard_bytes + (model_bytes if self.most else 0)
        self.load = lambda: sum(loads[key] for key in self.tenants)
        self.executor = Executor(
            cluster.endpoints,
            namespace="test",
            name=name,
            host=name,
            capacity=1,
            loads=lambda: {key: loads[key] for key in self.tenants},
        )
        in_container(self.executor, self.used).shard(self.run)

    async def run(self, shard):
        self.tenants.add(shard.key)
        self.most = max(self.most, len(self.tenants))
        yield
        self.tenants.remove(shard.key)


@contextlib.asynccontextmanager
async def three_workers(loads, **sizes):
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(policy={"balancer": {"mode": "on"}}))
        workers = [Worker(cluster, name, loads, **sizes) for name in "abc"]
        for worker in workers:
            await stack.enter_async_context(worker.executor)
        await cluster.operator().declare_shards("test", [*loads])
        await asyncio.sleep(60)
        yield workers


@pytest.mark.heavy
@pytest.mark.usefixtures("virtual_time")
async def test_two_busy_tenants_do_not_get_the_third_worker_overfilled():
    loads = {f"t{number}": 0.02 for number in range(24)}
    async with three_workers(loads, shard_bytes=80, model_bytes=0) as workers:
        loads |= {min(worker.tenants): 0.4 for worker in workers[:2]}
        await asyncio.sleep(240)
        assert len(workers[2].tenants) > 8
        assert max(worker.used() for worker in workers) <= LIMIT


@pytest.mark.heavy
@pytest.mark.usefixtures("virtual_time")
async def test_a_hot_worker_is_relieved_if_a_model_fills_the_others_and_its_tenants_are_tiny():
    loads = {f"t{number}": 0.02 for number in range(24)}
    async with three_workers(loads, shard_bytes=1, model_bytes=800) as workers:
        loads |= dict.fromkeys(workers[0].tenants, 0.2)
        await asyncio.sleep(60)
        assert max(worker.load() for worker in workers) < 1
