"""An added worker gets its share, for each kind of load, job, list of keys and limit."""

import asyncio
import itertools
import random

import pytest

from tests.fleet.tenants import tenant_fleet

pytestmark = pytest.mark.long

KEYS = [f"t{number:02}" for number in range(24)]
SHARE = len(KEYS) // 3

LOADS = {"no load": None, "idle": 0.0, "light": 0.001, "heavy": 0.06}
JOBS = {"no jobs": (0, 0.0), "short": (1, 0.8), "long": (1, 5.0), "overlapping": (4, 5.0)}
"""Each tenant's consumers, and the seconds that one job takes."""
LISTS = {"same list": KEYS, "first half": KEYS[:12], "second half": KEYS[12:]}
"""The keys of the added worker. The others list all."""
LIMITS = {
    "no limit": {},
    "raised": {"max_in_flight": 256},
    "lowered": {"max_in_flight_per_executor": 1},
    "defaults written": {"max_in_flight": 32, "max_in_flight_per_executor": 4},
}


def rows():
    """Yield each load, job and list, with the limits in turn. Two thirds are marked slow."""
    combinations = itertools.product(enumerate(LOADS), enumerate(JOBS), enumerate(LISTS))
    for (i, load), (j, jobs), (k, keys) in combinations:
        limit = list(LIMITS)[(i + j + k) % len(LIMITS)]
        marks = () if (i - j) % len(LISTS) == k else pytest.mark.slow
        yield pytest.param(load, jobs, keys, limit, marks=marks)


@pytest.mark.parametrize(("load", "jobs", "keys", "limit"), list(rows()))
async def test_an_added_worker_gets_its_share(load, jobs, keys, limit):
    consumers, job_s = JOBS[jobs]
    cut_jobs = []

    async def consume(shard, number):
        rng = random.Random(f"{shard.key} {number}")
        await asyncio.sleep(rng.uniform(0, job_s))
        while True:
            with shard.in_use():
                try:
                    await asyncio.sleep(job_s * rng.uniform(0.8, 1.2))
                except asyncio.CancelledError:
                    cut_jobs.append(shard.key)
                    raise
            await asyncio.sleep(0.1)

    async def work(shard):
        await asyncio.gather(*(consume(shard, number) for number in range(consumers)))

    async with tenant_fleet(KEYS, load=LOADS[load], work=work, **LIMITS[limit]) as fleet:
        await fleet.start("added", LISTS[keys])
        deadline = fleet.cluster.now() + (60 if limit == "lowered" else 20)
        while fleet.counts["added"] < SHARE and fleet.cluster.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1)
        await asyncio.sleep(6)  # another pass must move nothing
        assert fleet.counts == {"w0": SHARE, "w1": SHARE, "added": SHARE}
        assert fleet.start_count == SHARE
        assert cut_jobs == []
