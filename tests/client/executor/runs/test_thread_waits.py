"""A stop that waits for a call in a thread delays its next owner, and no other shard's save."""

import asyncio
import contextlib
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from anyio import to_thread

from shard_coordinator import Executor
from shard_coordinator._support.user_code.anyio_threads import anyio_hook
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever, log_of_move, new_executor

TENANTS, SLOTS = 6, 2


@pytest.fixture
async def may_end():
    yield (event := threading.Event())
    event.set()


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["exit", "drain", "lost lease"])
@pytest.mark.parametrize("kind", ["owner", "task", "generator"])
async def test_waits_for_threads_delay_no_save_and_the_saves_stay_limited(kind, event, may_end):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * TENANTS))
    saving, beside, saved_at = set(), [], []

    async def run(shard):
        try:
            await asyncio.to_thread(may_end.wait, 60)
            await forever()
        finally:
            saving.add(shard)
            beside.append(len(saving))
            await asyncio.sleep(0.1)
            saving.remove(shard)
            saved_at.append(cluster.now())

    async with (
        LocalCluster(shard_count=TENANTS, policy={"balancer": {"mode": "off"}}) as cluster,
        new_executor(cluster, "a", run, kind, max_concurrent_callbacks=SLOTS) as a,
        asyncio.TaskGroup() as tasks,
    ):
        await cluster.advance(2)
        async with new_executor(cluster, "b", forever) as b:
            if event == "exit":
                tasks.create_task(a.leave())
            elif event == "drain":
                await cluster.operator().drain_executor("test", "a", reason="test")
            else:
                cluster.cut("a")
            await cluster.advance(12)
            times, has_moved = list(saved_at), bool(b.running())
            may_end.set()
            cluster.heal("a")
            await cluster.advance(5)
    assert len(times) >= (TENANTS if event != "drain" else SLOTS + 1)
    assert max(times) - min(times) < 0.45
    assert event == "lost lease" or (max(beside[: len(times)]) == SLOTS and not has_moved)


async def test_the_thread_of_a_job_delays_no_other_save(may_end):
    saved = []
    async with LocalCluster(shard_count=TENANTS) as cluster:
        options = {"max_concurrent_callbacks": SLOTS, "finish_timeout_s": 1}
        executor = Executor(cluster.endpoints, namespace="test", name="a", **options)

        @executor.shard
        async def run(shard):
            yield
            saved.append(shard.key)

        @executor.job(every=1)
        def report(_shard):
            may_end.wait(60)

        async with executor, asyncio.TaskGroup() as tasks:
            await cluster.advance(5)
            tasks.create_task(executor.leave())
            await cluster.advance(9)
            count = len(saved)
            may_end.set()
    assert count == TENANTS


@pytest.mark.heavy
@pytest.mark.parametrize(("kind", "gap_s"), [("task", 43), ("generator", 43), ("owner", 300)])
async def test_a_restart_waits_for_an_endless_call_as_long_as_a_next_owner(kind, gap_s, may_end):
    starts = []

    async def run(_shard):
        starts.append(cluster.now())
        await (forever() if starts[1:] else asyncio.to_thread(may_end.wait, 60))

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, kind) as a:
        await cluster.advance(2)
        restarted_at = cluster.now()
        a._components.runner.restart("0")
        await cluster.until(lambda: starts[1:], within_s=400)
        may_end.set()
    assert starts[1] - restarted_at == pytest.approx(gap_s, abs=1)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["task", "generator"])
@pytest.mark.parametrize("has_peer", [False, True])
async def test_an_exit_waits_for_a_call_within_its_own_limit(kind, has_peer, may_end):
    async def run(_shard):
        await asyncio.to_thread(may_end.wait, 60)

    async with LocalCluster(shard_count=1) as cluster, contextlib.AsyncExitStack() as stack:
        a = new_executor(cluster, "a", run, kind, leave_timeout_s=120)
        await stack.enter_async_context(a)
        await cluster.advance(2)
        if has_peer:
            await stack.enter_async_context(new_executor(cluster, "b", forever))
        leaving = asyncio.create_task(a.leave())
        await cluster.advance(100)
        has_left = leaving.done()
        may_end.set()
        await leaving
    assert not has_left


@pytest.fixture
def _anyio_before_4_17(monkeypatch):
    """It returns at once from a call whose task is cancelled by asyncio."""
    original = inspect.unwrap(to_thread.run_sync)

    async def run_sync(func, *args, **_options):
        return await original(func, *args, abandon_on_cancel=True)

    monkeypatch.setattr(to_thread, "run_sync", run_sync)
    monkeypatch.setattr(anyio_hook, "_wrapper", None)


@pytest.mark.usefixtures("_anyio_before_4_17")
@pytest.mark.parametrize("kind", ["task", "generator"])
@pytest.mark.parametrize("form", ["awaited", "shielded", "abandon_on_cancel", "cancellable"])
async def test_the_next_owner_waits_for_anyios_thread_unless_it_is_abandoned(form, kind, may_end):
    is_awaited, has_begun = form in ("awaited", "shielded"), threading.Event()

    async def run(_shard, log):
        def work():
            has_begun.set()
            log.append(may_end.wait(60))

        # The clock does not wait for anyio's thread, and a stop cancels a call that has not begun.
        asyncio.get_running_loop().call_later(0.1, has_begun.wait, 60)
        call = to_thread.run_sync(work, **({} if is_awaited else {form: True}))
        try:
            await (asyncio.shield(call) if form == "shielded" else call)
        finally:
            log.append("saved")
            asyncio.get_running_loop().call_later(1, may_end.set)

    assert await log_of_move(run, kind) == (["saved", True] if is_awaited else ["saved"])


@pytest.mark.usefixtures("_anyio_before_4_17")
async def test_a_jobs_next_run_waits_for_anyios_thread(may_end):
    runs = []
    async with LocalCluster(shard_count=1) as cluster:
        executor = Executor(cluster.endpoints, namespace="test", name="a")

        def work():  # on a busy machine, a run can time out before its thread begins
            runs.append(None)
            may_end.wait(60)

        @executor.job(every=1, timeout_s=2)
        async def report(_shard):
            await to_thread.run_sync(work)

        async with executor:
            await cluster.until(lambda: runs, within_s=600)
            await cluster.advance(30)
            count = len(runs)
            may_end.set()
            await cluster.until(lambda: runs[1:], within_s=600)
    assert count == 1
