"""A worker joins while the database is down, and programs that save in their stop lose little."""

import asyncio

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [f"t{number}" for number in range(60)]


class Database:
    def __init__(self, timeout_s=0.0):
        self.timeout_s, self.rejects, self.lost = timeout_s, lambda _key: False, []

    async def save(self, shard):
        if self.rejects(shard.key):
            self.lost.append(shard.key)
            await asyncio.sleep(self.timeout_s)
            raise OSError("the database is down")


def with_generator(database, **options):
    async def run(shard):
        yield
        await database.save(shard)

    executor = Executor(**options)
    executor.shard(run)
    return executor


def with_task(database, **options):
    async def run(shard):
        try:
            await asyncio.Event().wait()
        finally:
            await database.save(shard)

    executor = Executor(**options)
    executor.task(run)
    return executor


def with_callbacks(database, **options):
    return Executor(on_start=lambda _shard: None, on_stop=database.save, **options)


def worker(cluster, name, program, database, keys=KEYS):
    options = {"endpoints": cluster.endpoints, "namespace": "test", "name": name, "host": name}
    return program(database, keys=keys, **options)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("program", "timeout_s"),
    [(with_generator, 0), (with_task, 0), (with_callbacks, 0), (with_generator, 10)],
)
async def test_an_outage_costs_few_shards_and_balancing_resumes_after_it(program, timeout_s):
    database = Database(timeout_s)
    async with (
        LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster,
        worker(cluster, "a", program, database),
    ):
        await asyncio.sleep(30)
        database.rejects = lambda _key: True
        async with worker(cluster, "b", program, database) as added:
            await asyncio.sleep(60)
            database.rejects = lambda _key: False
            assert 0 < len(database.lost) <= 8
            await asyncio.sleep(60)
            assert len(added.running()) >= 28


async def test_tenants_whose_saves_always_fail_do_not_keep_a_new_worker_empty():
    database = Database()
    async with (
        LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster,
        worker(cluster, "a", with_generator, database),
    ):
        await asyncio.sleep(30)
        database.rejects = set(KEYS[::10]).__contains__
        async with worker(cluster, "b", with_generator, database) as added:
            await asyncio.sleep(60)
            assert len(added.running()) >= 28
            assert database.lost


@pytest.mark.heavy
@pytest.mark.parametrize("timeout_s", [0, 3])
async def test_an_outage_that_begins_in_a_fast_rebalance_costs_one_turn_of_stops(timeout_s):
    database, keys = Database(timeout_s), [f"t{number}" for number in range(600)]
    async with (
        LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster,
        worker(cluster, "a", with_generator, database, keys),
    ):
        await asyncio.sleep(30)
        async with worker(cluster, "b", with_generator, database, keys) as added:
            database.rejects = lambda _key: len(added.running()) > 100 or bool(database.lost)
            await asyncio.sleep(60)
            database.rejects = lambda _key: False
            assert 16 <= len(database.lost) <= 16 + 4  # and the trials
            await asyncio.sleep(120)
            assert len(added.running()) >= 290
