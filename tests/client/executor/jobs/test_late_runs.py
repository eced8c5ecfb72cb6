"""Runs near or past a time limit: which of them are repeated, and which may begin a block."""

import asyncio
import contextlib
import threading

import pytest

from shard_coordinator import Executor, LeaseLost, Misdirected
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.client.executor.jobs.site import DAY
from tests.client.executor.runs.run_kinds import forever

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize(
    ("code", "is_repeated"),
    [("generator", True), ("callbacks", True), ("task", False), ("state", False), ("none", False)],
)
async def test_a_late_run_is_saved_or_repeated(code, is_repeated):
    row, values, runs, may_end = {"invoices": 0}, {}, [], threading.Event()

    async def load(shard):
        values[shard] = dict(row)

    async def save(shard):
        row.update(values[shard])

    async def keep(shard):
        await load(shard)
        yield values[shard]
        await save(shard)

    async def task(shard):
        await load(shard)
        try:
            await forever()
        finally:
            await save(shard)

    def bill_state(shard, state):
        runs.append(shard)
        may_end.wait()
        state["invoices"] += 1

    def bill(shard):
        bill_state(shard, values.get(shard, row))

    def create(name):
        options = {"callbacks": {"on_start": load, "on_stop": save}, "state": {"state": keep}}
        executor = Executor(
            cluster.endpoints,
            namespace="test",
            name=name,
            finish_timeout_s=1,
            **options.get(code, {}),
        )
        if code == "generator":
            executor.shard(keep)
        elif code == "task":
            executor.task(task)
        executor.job(every=DAY, name="bill")(bill_state if code == "state" else bill)
        return executor

    async with LocalCluster(shard_count=1) as cluster, create("a"):
        await cluster.until(lambda: runs)
        async with create("b") as second:
            try:
                await cluster.operator().drain_executor("test", "a", reason="deploy")
                await cluster.advance(5)
            finally:
                may_end.set()
            await cluster.until(lambda: second.owned("0"))
            await cluster.advance(10)
    assert (row["invoices"], len(runs)) == (1, 1 + is_repeated)


@pytest.mark.parametrize("stop", ["exit", "drain"])
@pytest.mark.parametrize(
    ("code", "sender", "has_failed"),
    [("on_stop", "a", True), ("refused block", "b", False), ("none", "a", False)],
)
async def test_a_late_run_without_retries_does_its_work_once(stop, code, sender, has_failed):
    mails, has_begun, may_end = [], threading.Event(), threading.Event()

    def create(name):
        options = {} if code == "none" else {"on_start": noop, "on_stop": noop}
        executor = Executor(
            cluster.endpoints, namespace="test", name=name, finish_timeout_s=1, **options
        )

        @executor.job(every=DAY, retries=0)
        def newsletter(shard):
            has_begun.set()
            may_end.wait()
            with shard.in_use() if code == "refused block" else contextlib.nullcontext():
                mails.append(name)

        return executor

    async with LocalCluster(shard_count=1) as cluster, contextlib.AsyncExitStack() as later:
        async with create("a"):
            await cluster.until(has_begun.is_set)
            second = await later.enter_async_context(create("b"))
            asyncio.get_running_loop().call_later(5, may_end.set)
            if stop == "drain":
                await cluster.operator().drain_executor("test", "a", reason="deploy")
                await cluster.until(lambda: second.owned("0"))
        await cluster.advance(30)
        (job,) = (await cluster.operator().shard("test", "0")).jobs
    assert mails == [sender]
    assert ("may not be saved" in str(job)) is has_failed


@pytest.mark.parametrize(
    ("code", "stop", "expected"),
    [
        ("none", "exit", ["refused"]),
        ("unused state", "exit", ["refused"]),
        ("none", "park", ["begun", "ended"]),
        ("earlier block", "exit", ["begun", "ended"]),
        ("state", "exit", ["begun", "ended"]),
        ("generator", "exit", ["begun", "ended"]),
    ],
)
async def test_a_block_begins_late_in_an_exit_only_if_it_may_complete_a_change(
    code, stop, expected
):
    events, has_begun = [], asyncio.Event()

    async def keep(_shard):
        yield {}

    async def send(shard):
        if code == "earlier block":
            with shard.in_use():
                pass
        has_begun.set()
        await asyncio.sleep(15)
        try:
            with shard.in_use():
                events.append("begun")
                await asyncio.sleep(1)
                events.append("ended")
        except Misdirected:
            events.append("refused")
            raise

    async def send_with_state(shard, state):
        state["sent"] = True
        await send(shard)

    async with LocalCluster(shard_count=1) as cluster:
        state = keep if "state" in code else None
        executor = Executor(cluster.endpoints, namespace="test", name="a", state=state)
        if code == "generator":
            executor.shard(keep)
        executor.job(every=DAY)(send_with_state if code == "state" else send)
        async with executor:
            await has_begun.wait()
            if stop == "park":
                await cluster.operator().drain_shard("test", "0", reason="pause")
                await cluster.advance(20)
    assert events == expected


@pytest.mark.parametrize("work", ["job", "request"])
@pytest.mark.parametrize(
    ("limit_s", "at_s", "block_s", "saved_s"),
    [(None, 12, 13, 25), (None, 19, 60, 27), (None, 8, 60, 20), (25, 15, 9, 20)],
)
async def test_an_exit_without_a_limit_gives_a_late_block_its_time(
    work, limit_s, at_s, block_s, saved_s
):
    has_begun, saves = asyncio.Event(), {}

    async def keep(shard):
        yield
        saves[shard.key] = cluster.now() - began_at

    async def pay(shard):
        if shard.key == "0":
            has_begun.set()
            await asyncio.sleep(at_s)
            with shard.in_use():
                await asyncio.sleep(block_s)
            await forever()

    async def request(shard):
        with contextlib.suppress(LeaseLost), shard.in_use():
            await pay(shard)

    async with LocalCluster(shard_count=2) as cluster, asyncio.TaskGroup() as requests:
        limits = {"leave_timeout_s": limit_s, "finish_timeout_s": 60}
        executor = Executor(cluster.endpoints, namespace="test", name="a", **limits)
        executor.shard(keep)
        if work == "job":
            executor.job(every=DAY)(pay)
        async with executor:
            await cluster.until(lambda: len(executor.running()) == 2)
            if work == "request":
                requests.create_task(request(executor.owned("0")))
            await has_begun.wait()
            began_at = cluster.now()
    assert saves == {"0": pytest.approx(saved_s, abs=0.3), "1": pytest.approx(0, abs=1)}
