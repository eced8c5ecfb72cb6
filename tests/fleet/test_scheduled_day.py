"""The ordinary fleet's tenants run scheduled jobs for a virtual day, with deploys and elections."""

import asyncio
import contextlib
import logging
import random
from collections import Counter, defaultdict
from datetime import timedelta
from itertools import pairwise

import pytest

from shard_coordinator.testing import LocalCluster
from tests.fleet import ordinary

pytestmark = pytest.mark.timeout(1800)


@pytest.mark.parametrize(
    "count", [pytest.param(100, marks=pytest.mark.long), pytest.param(1000, marks=pytest.mark.slow)]
)
async def test_no_run_is_missed_cut_or_repeated(count, caplog):
    caplog.set_level(logging.CRITICAL, "shard_coordinator.jobs")
    rng, keys = random.Random(0), [f"tenant{number}" for number in range(count)]
    revoked, flaky, slow = (
        set(rng.sample(keys, round(share * count)))
        for share in (ordinary.REVOKED_SHARE, ordinary.RECONNECTING_SHARE, ordinary.BACKLOG_SHARE)
    )
    syncs, reports, unfinished = defaultdict(list), Counter(), Counter()

    async def sync(shard, due):
        if shard.key in revoked or (shard.key in flaky and rng.random() < 0.5):
            raise ConnectionError("the server refused")
        unfinished[shard.key] += 1
        await asyncio.sleep(10.0 if shard.key in slow else ordinary.SHORT_JOB_S)
        unfinished[shard.key] -= 1
        syncs[shard.key].append(due)

    async def report(shard):
        reports[shard.key] += 1
        await asyncio.sleep(1.0)

    async with (
        LocalCluster(policy={"balancer": {"mode": "on"}}) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):

        async def start(host, version):
            options = {"keys": keys, "host": f"host{host}", "version": str(version)}
            worker = cluster.executor(f"w{host}-{version}", on_start=None, on_stop=None, **options)
            worker.job(every=3600)(sync)
            worker.job(cron="0 12 * * *")(report)  # during the first deploy
            return await stack.enter_async_context(worker)

        workers = [await start(host, 0) for host in range(4)]
        for version in range(1, 7):
            await cluster.run_jobs(4 * 3600)
            for host, old in enumerate(workers):
                workers[host] = await start(host, version)
                await asyncio.gather(old.leave(), *([cluster.elect()] if host == 1 else []))
                await cluster.advance(5)

    assert unfinished.total() == 0
    assert reports == Counter(keys)  # also for the tenants whose other job fails
    for key in set(keys) - revoked:
        assert len(syncs[key]) >= 24
        assert {b - a for a, b in pairwise(syncs[key])} == {timedelta(hours=1)}
