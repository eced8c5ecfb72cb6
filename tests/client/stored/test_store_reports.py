"""What the coordinator learns about the `SqlStore` of a plain executor."""

import asyncio
import contextlib
import sqlite3
import time

import pytest

from shard_coordinator import Executor, OutcomeUnknown, SqlStore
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


@pytest.mark.heavy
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


class Outage:
    """Executor "a", whose shards each make one change once their database has failed."""

    def __init__(self, cluster, monkeypatch, store_of, *, catches=False, **options):
        self.operator, self.is_down, self.stores = cluster.operator(), False, {}
        self.executor = Executor(cluster.endpoints, namespace="test", name="a", host="a", **options)
        run_call = pool.Pool.run

        async def run_unless_down(*args):
            if self.is_down:
                raise ConnectionError("the database is away")
            return await run_call(*args)

        monkeypatch.setattr(pool.Pool, "run", run_unless_down)

        @self.executor.shard
        async def run(shard):
            store = self.stores[shard.key] = store_of(shard.key)
            with contextlib.suppress(*[OutcomeUnknown] * catches):
                async with store.open(shard):
                    yield

    async def begin(self):
        for self.is_down in (False, True):
            for key, store in self.stores.items():
                async with store.use(self.executor.owned(key)) as stored:
                    stored.value["count"] = stored.value.get("count", 0) + 1
            await asyncio.sleep(2)

    async def faults(self):
        return {hold.kind for hold in await self.operator.holds() if hold.needs_attention}

    async def failed_stops(self):
        return (await self.operator.events("test", kinds=["stop_failed"])).events


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("shard_count", "is_shared"),
    [(4, True), (4, False), (1, True)],
    ids=["shared", "own", "single"],
)
async def test_a_retried_save_is_reported_as_unsaved_until_it_succeeds(
    tmp_path, monkeypatch, caplog, shard_count, is_shared
):
    shared = SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=shard_count) as cluster:
        outage = Outage(
            cluster, monkeypatch, lambda key: shared if is_shared else SqlStore(tmp_path / key)
        )
        async with outage.executor:
            await cluster.settle()
            await outage.begin()
            await asyncio.sleep(30)
            await cluster.elect()
            await asyncio.sleep(40)
            assert "unsaved" in await outage.faults()
            outage.is_down = False
            await asyncio.sleep(30)
            assert await outage.faults() == set()
        assert await outage.failed_stops() == []
    assert "save_failed" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("ending", ["exit", "move", "move with a caught error"])
async def test_a_save_that_is_given_up_is_a_failed_stop(tmp_path, monkeypatch, ending):
    store = SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=2) as cluster:
        outage = Outage(cluster, monkeypatch, lambda _key: store, catches="caught" in ending)
        async with outage.executor:
            await cluster.settle()
            await outage.begin()
            await asyncio.sleep(20)
            assert await outage.failed_stops() == []
            if ending != "exit":
                async with Executor(cluster.endpoints, namespace="test", on_start=str, on_stop=str):
                    await outage.operator.drain_executor("test", "a", reason="test", force=True)
                    await asyncio.sleep(200)
        assert {event.shard for event in await outage.failed_stops()} == {"0", "1"}


async def test_an_exit_that_loses_changes_names_a_key_and_the_error_once(tmp_path, monkeypatch):
    store = SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=3) as cluster:
        outage = Outage(cluster, monkeypatch, lambda _key: store, leave_timeout_s=25)
        async with outage.executor:
            await cluster.settle()
            await outage.begin()
        await asyncio.sleep(60)  # the lease expires
        assert sorted((e.shard, e.cause, e.detail) for e in await outage.failed_stops()) == [
            (key, "unfinished", f"key '{key}' is not saved: ConnectionError: the database is away")
            for key in "012"
        ]


async def test_an_exit_without_a_limit_outlasts_an_outage_of_a_minute(tmp_path, monkeypatch):
    store = SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=3) as cluster:
        outage = Outage(cluster, monkeypatch, lambda _key: store)
        async with outage.executor:
            await cluster.settle()
            await outage.begin()
            asyncio.get_running_loop().call_later(60, setattr, outage, "is_down", False)
        assert not outage.is_down
        await asyncio.sleep(60)
        assert await outage.failed_stops() == []


@pytest.mark.heavy
async def test_changes_that_a_failed_task_loses_are_a_failed_stop(tmp_path, monkeypatch):
    store = SqlStore(tmp_path / "db")
    async with LocalCluster(shard_count=1) as cluster:
        outage = Outage(cluster, monkeypatch, str)
        executor = Executor(cluster.endpoints, namespace="test")

        @executor.task
        async def count(shard):
            async with store.open(shard):
                while True:
                    async with store.use(shard) as stored:  # it raises once a change is overdue
                        stored.value["count"] = stored.value.get("count", 0) + 1
                    await asyncio.sleep(1)

        async with executor:
            await cluster.settle()
            await asyncio.sleep(5)
            outage.is_down = True
            await asyncio.sleep(60)
            assert await outage.failed_stops() == []
            await asyncio.sleep(100)
            (event,) = await outage.failed_stops()
            assert "key '0' lost its unsaved changes" in event.detail
