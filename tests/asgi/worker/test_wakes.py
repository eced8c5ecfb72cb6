"""The middleware's keys end as idle, and come back for `wake_in` and for jobs with `wakes`.

`workers` runs web workers under uvicorn in this process, with a real node, in real time.
"""

import asyncio
import time

import pytest

from shard_coordinator import NotFound, ShardRecord, Stored
from shard_coordinator.asgi import Jobs, Reject, rejection
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long

DAY_S = 86_400


async def until_asleep(workers, key, *, is_asleep=True):
    """Wait until the key has no shard, and check whether it has a wake."""
    async with asyncio.timeout(60):
        while True:
            try:
                await workers.operator.shard(NAMESPACE, key)
            except NotFound as error:
                message = str(error)
                break
            await asyncio.sleep(0.1)
    assert ("asleep" in message) == is_asleep


async def test_a_generator_runs_again_at_the_time_of_wake_in(workers: WebWorkers):
    jobs, starts = Jobs(), []

    async def open_key(shard):
        starts.append((time.monotonic(), shard.last_stop_was_clean))
        yield {"has_work": len(starts) == 1}

    @jobs.wake_in
    def next_work(_shard, state):
        return 2 if state["has_work"] else None

    await workers.start("a", state=open_key, jobs=jobs, idle_timeout_s=0.5)
    await workers.get_json("/k/x", via="a")
    await until(lambda: len(starts) == 2)
    await until_asleep(workers, "x", is_asleep=False)
    assert starts[1][0] - starts[0][0] >= 2
    assert starts[1][1]


async def test_a_store_lets_its_key_sleep_and_loads_it_only_for_a_new_owner(workers: WebWorkers):
    jobs, loads = Jobs(), []
    jobs.wake_in(lambda _shard, state: state["in_s"])

    async def load(_shard, key):
        loads.append(key)
        return {"in_s": 1.5 if len(loads) == 1 else DAY_S}

    async def save(*_):
        pass

    await workers.start("a", state=Stored(load, save, idle_s=0.2), jobs=jobs)
    await workers.get_json("/k/x", via="a")
    await until(lambda: len(loads) == 2)
    await until_asleep(workers, "x")
    assert loads == ["x", "x"]


async def test_a_job_with_wakes_runs_for_keys_that_are_not_listed(workers: WebWorkers):
    jobs, runs = Jobs(), []

    @jobs.job(every=DAY_S, wakes=True)
    def bill(shard):
        runs.append(("bill", shard.key))

    @jobs.job(every=DAY_S)
    def compact(shard):
        runs.append(("compact", shard.key))

    await workers.start("a", jobs=jobs, always=["listed"], idle_timeout_s=2)
    await workers.get_json("/k/x", via="a")
    await until_asleep(workers, "x")
    await until(lambda: len(runs) >= 3)
    assert sorted(runs) == [("bill", "listed"), ("bill", "x"), ("compact", "listed")]


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize(("status", "is_asleep"), [(404, False), (503, True)])
async def test_a_rejected_key_sleeps_unless_it_does_not_exist(
    workers: WebWorkers, monkeypatch, has_store, status, is_asleep
):
    monkeypatch.setattr(rejection, "_LINGER_S", 0.5)
    jobs = Jobs()
    jobs.job(every=DAY_S, wakes=True, retries=0, name="bill")(lambda _shard: None)

    async def reject(*_):
        raise Reject(status)

    async def open_key(shard):
        yield await reject(shard)

    state = Stored(reject, reject, idle_s=0.2) if has_store else open_key
    await workers.start("a", state=state, jobs=jobs)
    async with workers.open_response("/k/x", via="a") as response:
        assert response.status == status
    await until_asleep(workers, "x", is_asleep=is_asleep)


@pytest.mark.parametrize("way", ["generator", "store", "store with a job", "no wakes"])
@pytest.mark.parametrize(("status", "is_asleep"), [(404, True), (410, False)])
async def test_a_404_at_the_wake_keeps_it_and_a_410_cancels_it(
    workers: WebWorkers, monkeypatch, way, status, is_asleep
):
    monkeypatch.setattr(rejection, "_LINGER_S", 0.2)
    jobs, loads = Jobs(), []
    if way == "store with a job":
        jobs.job(every=DAY_S, wakes=True, name="bill")(lambda _shard, state: state)
    elif way != "no wakes":
        jobs.wake_in(lambda _shard, state: state["in_s"])

    async def reject(*_):
        loads.append(status)
        raise Reject(status)

    async def open_key(shard):
        yield await reject(shard)

    state = Stored(reject, reject, idle_s=0.2) if way.startswith("store") else open_key
    await workers.start("a", state=state, jobs=jobs)
    await workers.operator.import_shards(NAMESPACE, [ShardRecord("x", asleep_until_ms=1)])
    await until(lambda: loads)
    await until_asleep(workers, "x", is_asleep=is_asleep)
