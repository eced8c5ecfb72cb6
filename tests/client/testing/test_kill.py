"""`LocalCluster.kill`: no stop code of any kind runs, and the shards fail over."""

import asyncio
import subprocess
import sys
import threading

import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever, new_executor


@pytest.mark.parametrize("kind", ["task", "owner", "stops_itself", "generator", "callbacks", "job"])
async def test_a_killed_executor_runs_nothing_more_and_its_shard_fails_over(kind):
    log = []

    async def work(_shard):
        asyncio.get_running_loop().call_later(5, log.append, "timer")
        try:
            while True:
                log.append("step")
                await asyncio.sleep(1)
        finally:
            log.append("finally")

    async with LocalCluster(shard_count=1) as cluster:
        if kind == "job":
            victim = Executor(cluster.endpoints, namespace="test", name="a")
            victim.job(every=60)(work)
        else:
            victim = new_executor(cluster, "a", work, kind)
        async with victim:
            await cluster.until(lambda: log)
            async with new_executor(cluster, "b", forever) as other:
                await cluster.kill("a")
                assert (victim.owned("0"), victim.running()) == (None, {})
                await cluster.advance(5)
                assert cluster.owners() == {"0": "a"}  # it has not said goodbye
                await cluster.until(other.running)
    assert log == ["step"]


async def test_a_kill_of_an_executor_with_keys_logs_no_error(caplog):
    async with LocalCluster() as cluster:
        executor = cluster.executor("a", keys=["k"])
        executor.task(forever)
        async with executor:
            await cluster.until(executor.running)
            await cluster.kill("a")
            await cluster.advance(3)
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


async def test_a_task_that_was_restarted_is_killed_too():
    runs = []

    async def work(_shard):
        runs.append(0)
        while len(runs) > 1:
            runs[-1] += 1
            await asyncio.sleep(1)

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", work):
        await cluster.until(lambda: len(runs) == 2)
        await cluster.kill("a")
        await cluster.advance(30)
    assert runs == [0, 1]


async def test_a_thread_does_not_get_past_its_wait():
    log, threads = [], []

    def work(shard):
        threads.append(threading.current_thread())
        shard.wait_for_stop()
        log.append("saved")

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", work):
        await cluster.until(lambda: threads)
        await cluster.kill("a")
        await cluster.until(lambda: log or threads[0].name == "shard-killed")
    assert not log


async def test_a_shared_store_loses_the_unsaved_change_and_serves_a_namesake():
    rows, loaded = {}, []

    async def load(_shard, key):
        return rows.get(key, 0)

    async def save(_shard, key, value):
        rows[key] = value

    store = Stored(load, save, fenced=True)  # which would save after the lease too

    async def work(shard):
        async with store.open(shard), store.use(shard) as stored:
            loaded.append(stored.value)
            stored.value += 1
            await stored.save()
            stored.value += 10
            await forever()

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", work):
        await cluster.until(lambda: rows)
        await cluster.kill("a")
        async with new_executor(cluster, "a", work):
            await cluster.until(lambda: len(loaded) == 2)
    assert loaded == [0, 1]


async def test_a_kill_cuts_an_exit_short():
    log = []

    async def work(_shard):
        try:
            await forever()
        finally:
            log.append("saving")
            await asyncio.sleep(3)
            log.append("saved")

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", work) as victim:
        await cluster.until(victim.running)
        leaving = asyncio.create_task(victim.leave())
        await cluster.until(lambda: log)
        await cluster.kill("a")
        assert leaving.result() is None
        await cluster.advance(4)
        assert (log, cluster.owners()) == (["saving"], {"0": "a"})


async def test_a_direct_call_from_the_killed_executor_leaves_no_work_at_its_receiver():
    async def call(_shard):
        with receiver.owned("inbox").in_use():
            await forever()

    async with LocalCluster() as cluster, new_executor(cluster, "b", forever) as receiver:
        await cluster.place({"inbox": "b"})
        async with new_executor(cluster, "a", call):
            await cluster.place({"sender": "a"})
            await cluster.until(receiver.owned("inbox").activity.work)
            await cluster.kill("a")
            assert not receiver.owned("inbox").activity.work()


async def test_only_a_running_executor_can_be_killed():
    async with LocalCluster() as cluster, new_executor(cluster, "a", forever):
        await cluster.kill("a")
        for name in ("a", "mistyped"):
            with pytest.raises(LookupError, match=name):
                await cluster.kill(name)


PROGRAM = """
import asyncio
from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

async def main():
    async with LocalCluster(shard_count=1) as cluster:
        executor = Executor(cluster.endpoints, namespace="test", name="a")

        @executor.shard
        async def run(shard):
            try:
                yield
            finally:
                print("saved")

        async with executor:
            await cluster.until(executor.running)
            await cluster.kill("a")

asyncio.run(main())
"""


@pytest.mark.long
def test_neither_the_end_of_the_loop_nor_that_of_the_process_runs_stop_code():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert (result.stdout, result.stderr) == (b"", b"")
