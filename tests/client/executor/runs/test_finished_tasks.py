"""What becomes of a task that has called `shard.finish()`."""

import asyncio

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever, new_executor


@pytest.mark.parametrize("kind", ["task", "stops_itself"])
@pytest.mark.parametrize("clean_up_s", [0, 2])
async def test_on_a_pinned_shard_it_runs_again_only_for_a_request(kind, clean_up_s, caplog):
    inbox, runs = asyncio.Queue(), []

    async def work(shard):
        runs.append([])
        try:
            while True:
                runs[-1].append(await asyncio.wait_for(inbox.get(), 3))
        except TimeoutError:
            shard.finish()
            await asyncio.sleep(clean_up_s)

    async with (
        LocalCluster() as cluster,
        new_executor(cluster, "a", work, kind, idle_timeout_s=10) as executor,
    ):
        await cluster.place({"0": "a"}, is_pinned=True)
        for item in ("first", "second"):
            await cluster.advance(30)
            with executor.owned("0").in_use():
                inbox.put_nowait(item)
            await cluster.until(inbox.empty, within_s=0.5)
        await cluster.advance(30)
    assert runs == [[], ["first"], ["second"]]
    assert "shard_body_failed" not in caplog.text


async def test_a_status_page_reads_a_pinned_shard_without_running_its_task_again():
    shards = {}

    async def progress(shard):
        shards[shard.key] = shard
        yield {"runs": 0}
        del shards[shard.key]

    async def import_once(shard, state):
        state["runs"] += 1
        await asyncio.sleep(3)
        shard.finish()

    async with LocalCluster() as cluster:
        executor = Executor(cluster.endpoints, namespace="test", name="a", state=progress)
        executor.task(import_once)
        async with executor:
            await cluster.place({"import": "a"}, is_pinned=True)
            await cluster.advance(10)
            for _ in range(3):
                await cluster.advance(10)
                assert "import" in executor.running()
                assert executor.state(shards["import"]) == {"runs": 1}


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_in_a_fixed_namespace_no_request_repeats_it(is_pinned):
    runs = []

    async def work_once(shard):
        runs.append(shard)
        shard.finish()

    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, "a", work_once) as executor,
    ):
        if is_pinned:
            async with cluster.operator() as operator:
                await operator.pin_shard("test", "0", "a", reason="test")
        for _ in range(3):
            await cluster.advance(30)
            assert executor.owned("0")
    assert len(runs) == 1


@pytest.mark.parametrize("event", ["request", "error", "a request's finish"])
async def test_it_runs_again_at_once_if_something_happens_before_it_returns(event):
    runs, is_pinned = [], asyncio.Event()

    async def work(shard):
        runs.append(shard)
        if len(runs) > 1:
            await forever()
        await is_pinned.wait()
        if event != "a request's finish":
            shard.finish()
        await asyncio.sleep(2)
        if event == "error":
            raise OSError("not saved")

    async with LocalCluster() as cluster, new_executor(cluster, "a", work) as executor:
        await cluster.place({"0": "a"}, is_pinned=True)
        is_pinned.set()
        await cluster.advance(1)
        if event == "request":
            assert executor.owned("0")
        elif event == "a request's finish":
            runs[0].finish()
        await cluster.until(lambda: len(runs) == 2, within_s=2)


async def seconds_until_end(work):
    async with LocalCluster() as cluster, new_executor(cluster, "a", work, "task"):
        began_at = cluster.now()
        await cluster.declare("key")
        await cluster.until(lambda: not cluster.owners())
        return cluster.now() - began_at


async def loop_of_blocks(shard):
    while True:
        with shard.in_use():
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("rest", [forever, lambda _: asyncio.Queue().get(), loop_of_blocks])
async def test_one_that_has_nothing_left_to_do_ends_as_in_a_move(rest, caplog):
    async def work(shard):
        shard.finish()
        await rest(shard)

    assert await seconds_until_end(work) < 0.5
    assert "task_cancelled_late" not in caplog.text


@pytest.mark.parametrize("wait", ["timer", "pool", "child", "shared event"])
async def test_its_clean_up_is_not_cut_short(wait):
    log, acknowledged = [], asyncio.Event()
    loop = asyncio.get_running_loop()
    waits = {
        "timer": lambda: asyncio.sleep(2),
        # As for a thread, for which virtual time would not wait so long.
        "pool": lambda: asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(asyncio.sleep(2), loop)
        ),
        "child": lambda: asyncio.gather(asyncio.sleep(2)),
        "shared event": acknowledged.wait,
    }

    async def work(shard):
        shard.finish()
        loop.call_later(2, acknowledged.set)
        await waits[wait]()
        log.append("saved")

    assert await seconds_until_end(work) < 3
    assert log == ["saved"]
