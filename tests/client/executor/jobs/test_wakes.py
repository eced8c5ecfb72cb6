"""A job with `wakes=True` runs once more after its shard's last use, even if the shard has ended.

The cluster's clock begins at a full hour, and a run is recorded by the minute of its due time.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

HOURLY, DAY_S = {"cron": "@hourly", "wakes": True}, 86_400


@contextlib.asynccontextmanager
async def used_once(jobs, *, idle_timeout_s=20, during_run=None):
    """Yield a cluster in which the key "k" has just been looked up, its executor, and its runs."""
    runs = []
    async with LocalCluster() as cluster, cluster.router() as router:
        worker = Executor(
            cluster.endpoints, namespace="test", name="a", idle_timeout_s=idle_timeout_s
        )
        for name, options in jobs.items():

            async def run(shard, due, name=name):
                with shard.in_use():
                    shard.touch()
                    runs.append(f"{name} {60 * due.hour + due.minute - 60 * first_hour}")
                    if during_run is not None:
                        await during_run(len(runs))

            worker.job(name=name, **options)(run)
        first_hour = cluster._clock.wall_ms() // 3_600_000 % 24
        async with worker:
            await cluster.advance(1)
            await router.lookup("k")
            yield cluster, worker, runs


def is_gone(cluster):
    namespace = cluster._node.state.namespaces["test"]
    return not (namespace.shards or namespace.wakes.by_key or namespace.jobs)


@pytest.mark.parametrize("idle_timeout_s", [20, 150])
async def test_a_job_runs_once_after_the_last_use_whatever_the_idle_timeout(idle_timeout_s):
    jobs = {"bill": {"cron": "*/2 * * * *", "wakes": True}}
    async with used_once(jobs, idle_timeout_s=idle_timeout_s) as (cluster, _, runs):
        await cluster.advance(260)
        assert runs == ["bill 2"]
        assert is_gone(cluster)


async def test_run_jobs_skips_to_the_wakes_of_several_jobs():
    jobs = {"bill": HOURLY, "report": {"cron": "30 */3 * * *", "wakes": True}}
    async with used_once(jobs) as (cluster, _, runs):
        await cluster.run_jobs(30 * DAY_S)
        assert {run.split()[0] for run in runs} == {"bill", "report"}
        assert len(runs) <= 5
        assert is_gone(cluster)


async def test_a_use_during_the_run_owes_another():
    async def use(count):
        if count == 1:
            await asyncio.sleep(2)

    async with used_once({"bill": HOURLY}, during_run=use) as (cluster, worker, runs):
        skipping = asyncio.create_task(cluster.run_jobs(DAY_S))
        await cluster.until(lambda: runs)
        worker.owned("k").touch()
        await skipping
        assert runs == ["bill 60", "bill 120"]


async def test_a_run_is_owed_until_one_succeeds():
    async def fail(count):
        if count < 3:
            raise OSError("the database is down")

    async with used_once({"bill": HOURLY | {"retries": 0}}, during_run=fail) as (cluster, _, runs):
        await cluster.run_jobs(DAY_S)
        assert runs == ["bill 60", "bill 120", "bill 180"]
        assert is_gone(cluster)


async def test_an_early_lookup_counts_as_a_use():
    jobs = {"bill": HOURLY, "report": {"cron": "30 10 * * *", "wakes": True}}
    async with used_once(jobs) as (cluster, _, runs), cluster.router() as router:
        await cluster.run_jobs(1.25 * 3600)
        await router.lookup("k")
        await cluster.run_jobs(1.1 * 3600)
        assert runs == ["bill 60", "bill 120"]


@pytest.mark.parametrize(("wakes", "warnings"), [(None, 1), (False, 0)])
async def test_without_wakes_the_run_is_skipped_and_logged_once(wakes, warnings, caplog):
    jobs = {"bill": {"cron": "@hourly", "wakes": wakes}}
    async with used_once(jobs) as (cluster, _, runs), cluster.router() as router:
        await router.lookup("other")
        await cluster.advance(30)
        assert not runs
        assert is_gone(cluster)
    assert caplog.text.count("job_run_skipped job=bill") == warnings


def test_wakes_must_be_true_or_false():
    worker = Executor(["http://127.0.0.1:1"], namespace="test", name="a")
    with pytest.raises(TypeError, match="`wakes` must be True or False"):
        worker.job(every=60, wakes="yes", name="bill")(print)
