"""`Executor(keys=...)` creates and ends shards to follow the user's list."""

import asyncio
import contextlib
import sqlite3

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.key_list import KeyList, is_mass_removal
from shard_coordinator.testing import LocalCluster

SIX = set("abcdef")


async def forever(_shard=None):
    await asyncio.Event().wait()


def follower(cluster, keys, name="a", task=forever):
    executor = Executor(cluster.endpoints, namespace="test", name=name, keys=keys)
    executor.task(task)
    return executor


class Table:
    def __init__(self, rows):
        self.rows = set(rows)

    async def __call__(self):
        if isinstance(self.rows, Exception):
            raise self.rows
        return self.rows


async def test_shards_follow_a_sql_table(tmp_path):
    def query(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            yield from database.execute(statement)  # rows, and only in the calling thread

    list(query("CREATE TABLE tenants AS SELECT 1 AS id UNION SELECT 2"))
    async with (
        LocalCluster() as cluster,
        follower(cluster, lambda: query("SELECT id FROM tenants")) as a,
    ):
        await cluster.until(lambda: a.running().keys() == {"1", "2"}, within_s=4)
        list(query("UPDATE tenants SET id = 3 WHERE id = 1"))
        await cluster.until(lambda: "3" in a.running(), within_s=4)
        await cluster.until(lambda: cluster.owners().keys() == {"2", "3"}, within_s=7)
        assert a.running().keys() == {"2", "3"}


async def yield_keys():
    yield "a"


async def return_rows():
    return [{"id": "a"}, (None,), ("x" * 300,)]


@pytest.mark.parametrize("keys", [["a"], yield_keys, return_rows, lambda: return_rows()])  # noqa: PLW0108
async def test_ordinary_forms_of_a_list_are_accepted(keys):
    async with LocalCluster() as cluster, follower(cluster, keys) as a:
        await cluster.until(lambda: a.running().keys() == {"a"})


@pytest.mark.parametrize(("keys", "error"), [("beat", TypeError), ([""], ValueError)])
def test_a_wrong_constant_list_is_rejected(keys, error):
    with pytest.raises(error):
        Executor("127.0.0.1:1", namespace="test", name="a", keys=keys)


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (OSError("database down"), "OSError: database down"),
        (None, "must be a list"),
        ("abc", "must be a list"),
        ([("a", "Acme")], "must be a str, int or UUID"),
        (set(), "6 keys such as"),
        ({"a", "b"}, "4 keys such as"),
        (set(map(str, range(20))), "6 keys such as"),  # another database
    ],
)
async def test_an_error_or_a_mass_removal_ends_nothing_and_is_reported(rows, problem, caplog):
    table = Table(SIX)
    async with LocalCluster() as cluster, follower(cluster, table) as a:
        await cluster.advance(10)
        before, table.rows = a.running(), rows
        await cluster.advance(50)
        assert before.items() <= a.running().items()
        assert problem in (await cluster.operator().executor("test", "a")).problem
        assert len([r for r in caplog.records if "keys_not_followed" in r.message]) == 1
        table.rows = a.running().keys() - {"f"}
        await cluster.until(lambda: "f" not in cluster.owners())
        assert not (await cluster.operator().executor("test", "a")).problem


async def test_a_mass_removal_is_still_held_after_a_restart():
    async with LocalCluster() as cluster:
        await cluster.declare(*SIX)
        async with follower(cluster, Table("a")) as a:
            await cluster.advance(60)
            assert a.running().keys() == SIX


@pytest.mark.parametrize(
    ("removed", "kept", "is_held"), [(1, 0, False), (2, 0, True), (2, 1, False), (5, 5, False)]
)
def test_small_removals_are_not_held(removed, kept, is_held):
    assert is_mass_removal(removed, kept, is_list_empty=not kept) == is_held


async def test_a_namespace_that_cannot_have_the_keys_is_reported():
    async with LocalCluster(shard_count=1) as cluster, follower(cluster, ["0", "acme"]):
        await cluster.advance(10)
        problem = (await cluster.operator().executor("test", "a")).problem
        assert "'acme' is not created" in problem
        assert "needs an open namespace" in problem


async def test_a_function_that_hangs_is_called_again():
    calls = []

    async def keys():
        calls.append(None)
        if len(calls) == 1:
            await forever()
        return ["a"]

    async with LocalCluster() as cluster, follower(cluster, keys) as a:
        await cluster.until(a.running)


async def test_a_list_from_before_a_shards_start_does_not_end_it():
    table = Table("ab")

    async def slow_read():
        rows = set(table.rows)
        await asyncio.sleep(20)
        return rows

    async with LocalCluster() as cluster, follower(cluster, slow_read) as a:
        await cluster.advance(30)
        await cluster.declare("c")  # as by a process whose replica is ahead
        epoch = a.running()["c"]
        await cluster.advance(20)  # another read without the key has begun
        table.rows.add("c")
        await cluster.advance(100)
        assert a.running()["c"] == epoch


async def test_listed_shards_do_not_time_out_and_return_after_a_loss_of_state():
    table = Table(SIX)
    async with LocalCluster(policy={"idle_shard_ttl_s": 2}) as cluster:
        async with follower(cluster, table) as a:
            await cluster.advance(1)
            before = a.running()
            await cluster.advance(30)
            assert a.running() == before
        await cluster.forget()
        async with follower(cluster, table) as a:
            await cluster.until(lambda: a.running().keys() == SIX)


async def test_the_task_of_a_pinned_shard_goes_on_although_its_key_is_removed():
    table, runs = Table("ab"), []

    async def run(shard):
        runs.append(shard.key)
        while not shard.is_finished:  # noqa: ASYNC110
            await asyncio.sleep(0.001 if shard.key == "b" else 100)

    async with LocalCluster() as cluster, follower(cluster, table, task=run):
        await cluster.advance(1)
        await cluster.place({"b": "a"}, is_pinned=True)
        table.rows.remove("b")
        cluster.wire.latency_s = 0.1
        await cluster.until(lambda: runs.count("b") == 2)


async def test_a_partial_list_ends_only_the_shards_that_it_named():
    table = Table("ab")
    async with (
        LocalCluster() as cluster,
        follower(cluster, None) as a,
        cluster.router() as router,
    ):
        await cluster.declare(*"wxyz")
        key_list = KeyList(table, router, a._components.runner.started, is_complete=False)
        task = asyncio.create_task(key_list.run())
        await cluster.advance(10)
        table.rows.remove("b")
        await cluster.advance(20)
        task.cancel()
        assert a.running().keys() == set("awxyz")


async def test_ten_times_the_usual_number_of_keys_start_within_seconds():
    table = Table(range(2000))
    async with LocalCluster() as cluster, follower(cluster, table), follower(cluster, table, "b"):
        await cluster.until(lambda: len(cluster.owners()) == 2000, within_s=10)


async def test_lookups_use_the_routers_token_and_heartbeats_the_executors(tmp_path):
    tokens = {}

    class Recording:
        async def request(self, method, url, *, headers, **options):
            last_segment = url.partition("?")[0].rpartition("/")[2]
            tokens[last_segment] = headers.get("Authorization")
            return await inner.request(method, url, headers=headers, **options)

        async def close(self):
            await inner.close()

    file = tmp_path / "token"
    file.write_text("of-the-router")
    async with LocalCluster() as cluster:
        inner = cluster.transport()
        options = {"token": "of-the-executor", "router_token_file": file, "transport": Recording()}
        executor = Executor(cluster.endpoints, namespace="test", name="a", keys=["k"], **options)
        executor.task(forever)
        async with executor:
            await cluster.until(executor.running)
    assert tokens["owner"] == tokens["routing"] == "Bearer of-the-router"
    assert tokens["heartbeat"] == "Bearer of-the-executor"
