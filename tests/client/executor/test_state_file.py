"""An executor whose `state` is another SQLite file than that of its peers takes no shards."""

import asyncio
import contextlib
import sqlite3
import time

import pytest

from shard_coordinator import Executor, SqlStore
from shard_coordinator.stored.database.marks import Marks
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

KEYS = ["k0", "k1"]


class Fleet:
    def __init__(self, cluster, stack, folder):
        self.cluster, self.stack, self.folder = cluster, stack, folder

    async def start(self, name, file="state.db", **options):
        store = SqlStore(self.folder / file, type=list[str])
        options = {"namespace": "test", "name": name, "keys": KEYS, "state": store} | options
        return await self.stack.enter_async_context(Executor(self.cluster.endpoints, **options))

    async def values(self, executor, within_s=10):
        await self.cluster.until(lambda: all(map(executor.owned, KEYS)), within_s=within_s)
        return [executor.state(executor.owned(key)) for key in KEYS]

    async def start_with_values(self, name, **options):
        executor = await self.start(name, **options)
        for value in await self.values(executor):
            value.append("kept")
        return executor

    def query(self, statement, *arguments):
        with contextlib.closing(sqlite3.connect(self.folder / "state.db", timeout=60)) as database:
            return database.execute(statement, arguments).fetchall()


@pytest.fixture
async def fleet(tmp_path):
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        yield Fleet(cluster, stack, tmp_path)


@pytest.mark.parametrize("file", ["new", "copy in an image"])
async def test_an_executor_with_its_own_file_takes_no_shards_and_says_why(fleet, file, caplog):
    if file != "new":
        await (await fleet.start("developer")).leave()
        fleet.query("VACUUM INTO ?", str(fleet.folder / "other.db"))
    await fleet.start_with_values("a")
    other = await fleet.start("b", "other.db")
    await fleet.cluster.advance(30)
    assert not other.health().is_ready
    assert "its SQLite file is not the database" in str(other.health())
    assert not other.running()
    assert caplog.text.count("store_not_shared") == 1


async def test_executors_with_separate_lists_may_have_separate_files(fleet, caplog):
    await fleet.start_with_values("a")
    other = await fleet.start("b", "other.db", keys=["site-b"])
    await fleet.cluster.until(lambda: other.owned("site-b"), within_s=10)
    assert "store_not_shared" not in caplog.text


async def test_an_election_does_not_make_them_wait_for_a_restart(fleet):
    await fleet.start_with_values("a")
    await fleet.cluster.advance(3)
    await fleet.cluster.elect()
    other = await fleet.start("b", "other.db", keys=["site-b"])
    await fleet.cluster.until(lambda: other.owned("site-b"), within_s=10)


async def test_nor_does_a_peer_with_another_list_that_is_leaving(fleet, caplog):
    store = SqlStore(fleet.folder / "state.db", default=0)
    first = Executor(fleet.cluster.endpoints, namespace="test", keys=KEYS, state=store)

    @first.task
    async def stop_slowly(shard):
        with shard.in_use():
            await asyncio.sleep(4)

    await fleet.values(await fleet.stack.enter_async_context(first))
    leaving = asyncio.create_task(first.leave())
    await fleet.cluster.advance(0.5)
    other = await fleet.start("b", "other.db", keys=["site-b"])
    await fleet.cluster.until(lambda: other.owned("site-b") and leaving.done(), within_s=10)
    assert "store_not_shared" not in caplog.text


async def test_they_also_run_if_they_start_together(fleet):
    starts = [fleet.start(name, f"{name}.db", keys=[name]) for name in "ab"]
    executors = [await start for start in starts]
    await fleet.cluster.until(lambda: all(one.running() for one in executors), within_s=10)


async def test_a_refusal_outlasts_a_restart_but_not_the_end_of_the_others(fleet, caplog):
    first = await fleet.start_with_values("a")
    other = await fleet.start("b", "other.db")
    await fleet.cluster.advance(1)
    await first.leave()
    await fleet.cluster.advance(5)
    again = await fleet.start("a")
    assert await fleet.values(again) == [["kept"]] * 2
    await again.leave()
    assert await fleet.values(other, within_s=60) == [[], []]
    assert "store_refusal_ended" in caplog.text


@pytest.mark.parametrize("change", ["deleted file", "cleared fences", "other folder"])
async def test_after_a_crash_only_another_place_waits_for_a_restart(fleet, change):
    await fleet.start_with_values("a")
    await fleet.cluster.kill("a")
    if change == "deleted file":
        for file in fleet.folder.glob("state.db*"):
            file.unlink()
    elif change == "cleared fences":
        fleet.query("DELETE FROM shard_fence")
    else:
        fleet.folder /= "container"
        fleet.folder.mkdir()
    other = await fleet.start("b")
    await fleet.cluster.advance(18)
    assert len(other.running()) == (0 if change == "other folder" else 2)


async def test_of_machines_that_start_together_exactly_one_serves(fleet):
    executors = await asyncio.gather(*(fleet.start(name, f"{name}.db") for name in "abc"))
    await fleet.cluster.advance(30)
    assert sorted(len(one.running()) for one in executors) == [0, 0, 2]
    assert sum(one.health().is_ready for one in executors) == 1


async def test_a_shard_that_is_assigned_before_the_decision_does_not_start(fleet, monkeypatch):
    async def has_slowly(marks, mark, has=Marks.has):
        await asyncio.sleep(2)
        return await has(marks, mark)

    monkeypatch.setattr(Marks, "has", has_slowly)
    first = await fleet.start_with_values("a")
    other = await fleet.start("b", "other.db")
    await first.leave()
    for _ in range(30):
        await fleet.cluster.advance(0.1)
        assert not other.running()


@pytest.mark.parametrize("reason", ["same file", "other labels", "no room for a label", "error"])
async def test_other_executors_take_over(fleet, reason, monkeypatch, caplog):
    async def fail(_marks, _mark):
        raise OSError("disk")

    (fleet.folder / "mount").symlink_to(fleet.folder)
    labels = {f"label{n}": "x" for n in range(32 * (reason == "no room for a label"))}
    first = await fleet.start_with_values("a", labels=labels)
    if reason == "error":
        monkeypatch.setattr(Marks, "has", fail)
    if reason == "other labels":
        second = await fleet.start("b", "paid.db", labels={"tier": "paid"})
    else:
        second = await fleet.start("b", "mount/state.db", labels=labels)
    await first.leave()
    assert await fleet.values(second) == [[] if reason == "other labels" else ["kept"]] * 2
    assert "store_not_shared" not in caplog.text


async def test_only_marks_that_were_not_renewed_are_removed(fleet, monkeypatch):
    def marks():
        return {row[0] for row in fleet.query("SELECT shard FROM shard_fence WHERE namespace = ''")}

    await (await fleet.start("gone")).leave()
    gone = marks()
    monkeypatch.setattr("shard_coordinator.executor.state_file._RENEWAL_S", 2)
    await fleet.start_with_values("a")
    kept = marks() - gone
    assert (len(gone), len(kept)) == (1, 1)
    monkeypatch.setattr(time, "time", lambda now=time.time(): now + 31 * 86_400)  # noqa: B008
    await fleet.cluster.until(lambda: marks() == kept)
