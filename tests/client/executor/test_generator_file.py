"""The check for separate SQLite files, if `state` is a generator around the store."""

import asyncio
import contextlib
import time

import pytest

from shard_coordinator import Method, SqlStore, Stored
from shard_coordinator.executor.generator_file import (
    MANY_SHARDS,
    GeneratorFile,
    digest_of,
    is_evidence,
)
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import FILE_MARK_LABEL

add = Method[str, list[str]]("add")


class Fleet:
    def __init__(self, cluster, router, stack, folder):
        self.cluster, self.router, self.stack, self.folder = cluster, router, stack, folder
        self.operator = cluster.operator()

    def store(self, file):
        return SqlStore(self.folder / file, type=list[str])

    async def start(self, name, stores_of, **options):
        """`stores_of(key)` returns the shard's stores. The last has its value."""

        async def state(shard):
            async with contextlib.AsyncExitStack() as stack:
                for store in stores_of(shard.key):
                    await stack.enter_async_context(store.open(shard))
                yield (await stack.enter_async_context(store.use(shard))).value

        is_store = isinstance(stores_of, Stored)
        executor = self.cluster.executor(name, state=stores_of if is_store else state, **options)

        @executor.serve(add)
        async def on_add(_shard, text, state):
            state.append(text)
            return state

        return await self.stack.enter_async_context(executor)

    def file(self, name):
        store = self.store(name)
        return lambda _key: [store]

    async def fill(self, name, keys):
        await self.cluster.place(dict.fromkeys(keys, name))
        await self.router.ask_many(dict.fromkeys(keys, "kept"), add)
        await self.cluster.advance(2)

    async def move(self, key, name):
        """Return the value after the move."""
        await self.operator.move_shard("test", key, name, reason="test")
        await self.cluster.advance(5)
        return (await self.router.ask(key, add, "later"))[:-1]


@pytest.fixture
async def fleet(tmp_path):
    async with (
        LocalCluster(policy={"balancer": {"mode": "off"}}) as cluster,
        cluster.router() as router,
        contextlib.AsyncExitStack() as stack,
    ):
        yield Fleet(cluster, router, stack, tmp_path)


def mark(path, *keys):
    return f"executor-0123{''.join(map(digest_of, (path, *keys)))}-4567"


@pytest.mark.parametrize(
    ("peers_mark", "is_expected"),
    [
        ("executor-0123-4567", True),
        (mark("own.db", "other"), True),
        (mark("other.db", "other", "key"), True),
        (mark("other.db", *map(str, range(MANY_SHARDS))), "if it lacks a shard"),
        (mark("other.db", *map(str, range(MANY_SHARDS - 1))), False),
    ],
)
def test_a_mark_counts_for_its_path_its_shards_or_all_of_many(peers_mark, is_expected):
    own = digest_of("own.db"), [digest_of("key")]
    assert is_evidence(peers_mark, *own, lacks_shard=True) is bool(is_expected)
    assert is_evidence(peers_mark, *own, lacks_shard=False) is (is_expected is True)


@pytest.mark.heavy
@pytest.mark.parametrize(("count", "is_older"), [(1, False), (1, True), (MANY_SHARDS + 4, False)])
async def test_an_executor_with_its_own_file_empties_no_key(fleet, count, is_older, caplog):
    keys = [f"k{number}" for number in range(count)]
    for name in "ba" if is_older else "ab":
        executor = await fleet.start(name, fleet.file(f"{name}.db"))
        if name == "b":
            other = executor
            await fleet.operator.cordon_executor("test", "b")
    await fleet.fill("a", keys)
    await fleet.operator.uncordon_executor("test", "b")
    assert await fleet.move(keys[-1], "b") == ["kept"]
    assert (other.running(), other.health().is_ready) == ({}, False)
    assert caplog.text.count("store_not_shared") == 1


async def test_a_refused_shard_gets_no_call(fleet):
    await fleet.start("a", fleet.file("a.db"))
    await fleet.fill("a", ["k"])
    await fleet.start("b", fleet.file("b.db"))
    await fleet.operator.move_shard("test", "k", "b", reason="test")
    for count in range(2, 30):
        assert len(await fleet.router.ask("k", add, "more")) == count
        await asyncio.sleep(0.002)


@pytest.mark.heavy
@pytest.mark.parametrize("others", [1, MANY_SHARDS])
async def test_a_key_is_also_kept_from_an_executor_that_serves_a_new_one(fleet, others):
    await fleet.start("a", fleet.file("a.db"))
    await fleet.fill("a", [f"k{number}" for number in range(others)])
    await fleet.fill("a", ["k"])
    await fleet.operator.cordon_executor("test", "a")
    await fleet.start("b", fleet.file("b.db"))
    await fleet.fill("b", ["new"])
    await fleet.operator.uncordon_executor("test", "a")
    assert await fleet.move("k", "b") == ["kept"]


@pytest.mark.heavy
async def test_of_machines_that_start_together_exactly_one_serves(fleet, monkeypatch):
    monkeypatch.setattr(GeneratorFile, "_is_evidence", lambda *_: True)
    starts = (fleet.start(name, fleet.file(f"{name}.db")) for name in "ab")
    executors = await asyncio.gather(*starts)
    await fleet.cluster.declare("k", "l", "m", "n")
    await fleet.cluster.advance(60)
    assert sorted(len(one.running()) for one in executors) == [0, 4]


@pytest.mark.heavy
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("generator", "ab")
async def test_a_deploy_may_add_or_remove_the_generator(fleet, generator, is_shared, caplog):
    for name in "ab":
        file = "shared.db" if is_shared else f"{name}.db"
        await fleet.start(name, fleet.file(file) if name == generator else fleet.store(file))
        if name == "a":
            await fleet.fill("a", ["k"])
    await fleet.cluster.advance(2)
    if is_shared or generator == "b":
        assert await fleet.move("k", "b") == ["kept"]
    assert ("store_not_shared" in caplog.text) is not is_shared


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["shared", "tenants", "new stores", "cache", "tenants' shards"])
async def test_correct_programs_are_not_refused(fleet, kind, caplog):
    def stores_of(name):
        shared, cache = fleet.store("shared.db"), fleet.store(f"{name}.db")
        tenants = {key: fleet.store(f"tenant-{key}.db") for key in "kl"}
        return {
            "shared": lambda _key: [shared],
            "tenants": lambda key: [tenants[key[0]]],
            "tenants' shards": lambda key: [tenants[key[0]]],
            "new stores": lambda key: [fleet.store(f"tenant-{key}.db")],
            "cache": lambda _key: [cache, shared],
        }[kind]

    await fleet.start("a", stores_of("a"))
    await fleet.fill("a", ["k", "k2", "k3"] if kind == "tenants' shards" else ["k"])
    await fleet.operator.cordon_executor("test", "a")
    other = await fleet.start("b", stores_of("b"))
    await fleet.fill("b", ["l"])
    assert await fleet.move("k", "b") == ["kept"]
    assert (other.running().keys(), "store_not_shared" in caplog.text) == ({"k", "l"}, False)
    labels = (await fleet.operator.executor("test", "b")).labels
    assert (FILE_MARK_LABEL in labels) is (kind == "shared")


@pytest.mark.heavy
@pytest.mark.parametrize("is_moved", [False, True])
async def test_one_tenants_many_shards_do_not_refuse_another_tenant(fleet, is_moved, caplog):
    stores = {tenant: fleet.store(f"{tenant}.db") for tenant in "kl"}

    def of_tenant(key):
        return [stores[key[0]]]

    await fleet.start("a", of_tenant)
    await fleet.fill("a", [f"k{number}" for number in range(MANY_SHARDS)])
    await fleet.operator.cordon_executor("test", "a")
    await fleet.start("b", of_tenant)
    await fleet.fill("b", ["l"])
    if is_moved:
        await fleet.start("c", of_tenant)
        assert await fleet.move("l", "c") == ["kept"]
    await fleet.cluster.advance(5)
    assert "store_not_shared" not in caplog.text


@pytest.mark.heavy
async def test_a_tenants_folder_may_be_replaced(fleet, caplog):
    async def start(name):
        await fleet.start(name, lambda key: [fleet.store(f"{key}/state.db")])

    await start("a")
    (folder := fleet.folder / "k").mkdir()
    await fleet.fill("a", ["k"])
    await fleet.operator.drain_shard("test", "k", reason="test")
    await fleet.operator.cordon_executor("test", "a")
    await fleet.cluster.advance(2)
    folder.rename(fleet.folder / "archived")
    folder.mkdir()
    await fleet.cluster.advance(5)
    await start("b")
    await fleet.operator.undrain_shard("test", "k")
    assert await fleet.router.ask("k", add, "new") == ["new"]
    assert "store_not_shared" not in caplog.text


@pytest.mark.heavy
async def test_a_deleted_file_is_not_created_again(fleet, monkeypatch):
    monkeypatch.setattr("shard_coordinator.executor.state_file._RENEWAL_S", 10.0)
    await fleet.start("a", lambda key: [fleet.store(f"{key}.db")])
    await fleet.fill("a", ["k"])
    await fleet.operator.drain_shard("test", "k", reason="test")
    await fleet.cluster.advance(2)
    fleet.cluster.down()  # so that no heartbeat's response comes first
    await asyncio.to_thread(delete_when_closed, fleet.folder / "k.db")
    await fleet.cluster.advance(12)
    fleet.cluster.up()
    assert not [*fleet.folder.glob("k.db*")]


@pytest.mark.heavy
def delete_when_closed(file):
    """A thread closes the store's connection, in real time. SQLite then removes its log."""
    while file.with_suffix(".db-wal").exists():
        time.sleep(0.01)
    for part in file.parent.glob(f"{file.name}*"):
        part.unlink()


async def test_a_program_may_delete_a_tenants_file(fleet, caplog):
    for name in "ab":
        await fleet.start(name, lambda key: [fleet.store(f"{key}.db")])
        if name == "a":
            await fleet.fill("a", ["k"])
    await fleet.operator.drain_shard("test", "k", reason="test")
    await fleet.operator.cordon_executor("test", "a")
    await fleet.cluster.advance(2)
    await asyncio.to_thread(delete_when_closed, fleet.folder / "k.db")
    await fleet.operator.undrain_shard("test", "k")
    assert await fleet.router.ask("k", add, "new") == ["new"]
    assert "store_not_shared" not in caplog.text
