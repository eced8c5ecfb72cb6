"""What the coordinator learns about the `SqlStore` of a plain executor."""

import asyncio
import contextlib
import sqlite3
import time

import pytest

from shard_coordinator import Executor, SqlStore
from shard_coordinator.stored.database import pool
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.table import Table
from shard_coordinator.testing import LocalCluster


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """Run SQLite's calls on the event loop, so that they take no virtual time."""

    async def run(self, call, _timeout_s):
        with contextlib.closing(connect(self._database, 60)) as connection:
            return call(Table(connection, self._database, self._table), time.monotonic() + 60)

    monkeypatch.setattr(pool.Pool, "run", run)


def executor_with(cluster, name, store_of):
    executor = Executor(cluster.endpoints, namespace="test", name=name, host=name)

    @executor.shard
    async def run(shard):
        store = store_of(shard.key)
        async with store.open(shard):
            with contextlib.suppress(sqlite3.Error):
                async with store.use(shard):
                    pass
            yield

    return executor


async def move_half(cluster, *, to):
    await cluster.settle()
    for key in "0123":
        await cluster.operator().move_shard("test", key, to, reason="test")


async def holds(cluster):
    return str(await cluster.operator().balance("test"))


async def test_an_executor_without_its_database_has_no_shards_until_that_works(tmp_path):
    broken, working = SqlStore(tmp_path / "mount/db"), SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=8) as cluster:
        a = executor_with(cluster, "a", lambda _key: broken)
        b = executor_with(cluster, "b", lambda _key: working)
        async with a, b:
            await move_half(cluster, to="b")
            await asyncio.sleep(60)
            assert len(b.running()) == 8
            assert "unable to open database file" in await holds(cluster)
            (tmp_path / "mount").symlink_to(tmp_path)
            await asyncio.sleep(120)
            assert not a.is_cut_off
            assert "unable to open" not in await holds(cluster)
    assert not broken._caches


async def test_one_tenants_own_database_gives_a_warning_and_moves_nothing(tmp_path):
    def store_of(key):
        return SqlStore(tmp_path / ("missing/db" if key == "0" else key))

    async with LocalCluster(shard_count=8) as cluster:
        a, b = (executor_with(cluster, name, store_of) for name in "ab")
        async with a, b:
            await move_half(cluster, to="b")
            await asyncio.sleep(40)
            assert (len(a.running()), len(b.running())) == (4, 4)
            assert "cannot use its store" in await holds(cluster)


@pytest.mark.long
async def test_an_empty_executor_takes_the_shards_of_one_without_its_database(tmp_path):
    broken, working = SqlStore(tmp_path / "missing/db"), SqlStore(tmp_path / "db")
    async with (
        LocalCluster(shard_count=8, policy={"balancer": {"mode": "on"}}) as cluster,
        executor_with(cluster, "a", lambda _key: broken),
    ):
        await asyncio.sleep(15)
        async with executor_with(cluster, "b", lambda _key: working) as b:
            await asyncio.sleep(90)
            assert len(b.running()) == 8
