"""A sleeping key's job runs when an awake key's would, after a deploy or a step of the clock.

The cluster's clock begins on 15 January, at 08:00.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import Method
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

DAY_S = 86_400
USE, CLOSE = Method[None, None]("use"), Method[None, None]("close")


def release(cluster, name, crons, runs):
    async def nothing(*_):
        pass

    worker = cluster.executor(name, idle_timeout_s=2)
    worker.serve(USE)(nothing)
    for job, cron in crons.items():

        async def run(shard, due, job=job):
            runs.append((shard.key, f"{job} {due:%d %b %H:%M}"))

        worker.job(name=job, cron=cron, wakes=True)(run)
    return worker


def runs_of(runs, key):
    return sorted(run for one, run in runs if one == key)


@pytest.mark.parametrize(
    ("crons", "first_run"),
    [
        pytest.param({"invoice": "@monthly"}, "invoice 01 Feb 00:00", id="renamed"),
        pytest.param({"a": "@monthly", "b": "@monthly"}, "a 01 Feb 00:00", id="split"),
        pytest.param({"bill": "@daily"}, "bill 16 Jan 00:00", id="earlier"),
        pytest.param({"invoice": "@daily"}, "invoice 16 Jan 00:00", id="renamed and earlier"),
    ],
)
async def test_a_deploy_reaches_a_sleeping_key(crons, first_run):
    runs = []
    async with LocalCluster() as cluster, cluster.router() as router:
        async with release(cluster, "old", {"bill": "@monthly"}, runs):
            await router.ask_many({"asleep": None, "awake": None}, USE)
            await cluster.until(lambda: not cluster.owners())
        async with release(cluster, "new", crons, runs):
            await router.ask("awake", USE, None)
            await cluster.run_jobs(50 * DAY_S)
    assert runs_of(runs, "asleep") == runs_of(runs, "awake")
    assert (len(runs), runs_of(runs, "asleep")[0]) == (2 * len(crons), first_run)


async def test_a_use_after_a_run_is_billed_although_the_clock_has_stepped_back():
    runs = []
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        release(cluster, "a", {"bill": "@hourly"}, runs),
    ):
        await router.ask("k", USE, None)
        await cluster.advance_to_wake()
        await cluster.until(lambda: runs)
        cluster._clock.skipped_ms -= 20_000
        await cluster.elect(0.2)
        await cluster.advance(0.5)
        await router.ask("k", USE, None)
        await cluster.run_jobs(DAY_S)
    assert runs_of(runs, "k") == ["bill 15 Jan 09:00", "bill 15 Jan 10:00"]


async def test_a_use_under_a_clock_that_is_days_ahead_is_billed_once_and_in_time():
    runs = []
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        release(cluster, "a", {"bill": "0 0 20 * *"}, runs),
    ):
        cluster._clock.skipped_ms += 10 * DAY_S * 1000
        await cluster.advance(10)
        await router.ask("k", USE, None)
        await cluster.until(lambda: not cluster.owners())
        cluster._clock.skipped_ms -= 10 * DAY_S * 1000
        (wake,) = [one async for one in cluster.operator().wakes("test")]
        assert wake.asleep_until < "2027-02-11"
        await cluster.run_jobs(100 * DAY_S)
    assert len(runs) == 1


@pytest.mark.parametrize(
    ("has_other_caller", "is_in_block"), [(False, False), (True, False), (False, True)]
)
async def test_a_runs_own_call_is_no_use(has_other_caller, is_in_block):
    invoices, is_running = [], asyncio.Event()
    async with LocalCluster() as cluster, cluster.router() as router:
        worker = release(cluster, "a", {}, [])

        @worker.serve(CLOSE)
        async def close(shard, _request):
            with shard.in_use():
                invoices.append(shard.key)

        @worker.job(cron="@hourly", wakes=True)
        async def bill(shard):
            with shard.in_use() if is_in_block else contextlib.nullcontext():
                await router.ask(shard.key, CLOSE, None)
            is_running.set()
            await asyncio.sleep(1)

        async with worker:
            await router.ask("k", USE, None)
            skipping = asyncio.create_task(cluster.run_jobs(5 * 3600))
            await is_running.wait()
            if has_other_caller:
                await router.ask("k", USE, None)
            await skipping
    assert len(invoices) == 1 + has_other_caller


@pytest.mark.parametrize("how", ["call", "block"])
async def test_a_use_by_a_key_that_the_run_has_called_is_billed(how):
    runs = []
    async with LocalCluster() as cluster, cluster.router() as router:
        worker = release(cluster, "a", {}, [])

        @worker.serve(CLOSE)
        async def charge_fee(_shard, _request):
            if how == "call":
                await router.ask("k", USE, None)
            else:
                with worker.owned("k").in_use():
                    pass

        @worker.job(cron="@hourly", wakes=True)
        async def bill(shard):
            runs.append(shard.key)
            if runs == ["k"]:
                await router.ask("bank", CLOSE, None)

        async with worker:
            await router.ask("k", USE, None)
            await cluster.run_jobs(5 * 3600)
    assert runs.count("k") == 2
