"""How often a failed run is repeated, also across owners, and how it is counted."""

import asyncio
from collections import Counter

import pytest
from prometheus_client.parser import text_string_to_metric_families

from shard_coordinator import Stored
from shard_coordinator.network.transport import TransportFailed
from tests.client.executor.jobs.site import DAY, HOUR

DAILY = {"cron": "1 8 * * *"}  # it is 8:00


async def start_failing(site, schedule):
    site.fails = lambda *_: True
    (worker,) = await site.start("first", schedule=schedule)
    await site.declare(1)
    await site.cluster.until(lambda: site.begun, within_s=70)
    return worker


async def deploy(site, worker, schedule):
    await worker.leave()
    return (await site.start(f"{worker.name}x", schedule=schedule))[0]


@pytest.mark.parametrize("deploys", [0, 4])
async def test_an_hour_has_about_twenty_attempts_and_one_for_each_new_owner(site, deploys):
    worker = await start_failing(site, DAILY)
    for step in range(6):
        await site.cluster.run_jobs(HOUR / 6)
        if step < deploys:
            worker = await deploy(site, worker, DAILY)
    assert 19 <= len(site.begun["0"]) <= 24 + deploys


@pytest.mark.heavy
@pytest.mark.parametrize("retries", [0, 1, 5])
@pytest.mark.parametrize("is_per_shard", [False, True])
async def test_retries_are_limited_for_each_due_time_across_owners(site, retries, is_per_shard):
    schedule = DAILY | {"retries": retries, "timezone": (lambda _: "UTC") if is_per_shard else None}
    worker = await start_failing(site, schedule)
    for _ in range(3):
        worker = await deploy(site, worker, schedule)
        await site.cluster.advance(2)
    await site.cluster.run_jobs(DAY + HOUR)
    await site.cluster.advance(3)
    assert Counter(due.day for due in site.begun["0"]) == {15: retries + 1, 16: retries + 1}
    (shown,) = (await site.show("0")).jobs
    assert shown.last_error.endswith(f"(attempt {retries + 1} of {retries + 1})")
    assert (shown.last_run, shown.next_run[:16]) == (None, "2027-01-17T08:01")
    site.fails = lambda *_: False
    await site.cluster.run_jobs(DAY)
    assert [due.day for due in site.done["0"]] == [17]


@pytest.mark.heavy
@pytest.mark.parametrize("retries", [1, 3])
@pytest.mark.parametrize("deploys", [0, 3])
async def test_limited_retries_outlast_an_outage_of_three_minutes(site, retries, deploys):
    schedule = DAILY | {"retries": retries}
    worker = await start_failing(site, schedule)
    for _ in range(deploys):
        worker = await deploy(site, worker, schedule)
        await site.cluster.advance(3)
    await site.cluster.run_jobs(180)
    site.fails = lambda *_: False
    await site.cluster.run_jobs(180)
    assert [due.day for due in site.done["0"]] == [15]


@pytest.mark.heavy
async def test_a_crash_grants_no_further_attempt(site):
    schedule = DAILY | {"retries": 2}
    await start_failing(site, schedule)
    await site.cluster.advance(8)
    site.cluster.cut("first")
    await site.start("b", schedule=schedule)
    await site.cluster.advance(60)
    await site.cluster.run_jobs(HOUR / 4)  # attempts are at most 5 minutes apart
    assert (site.cluster.owners(), len(site.begun["0"])) == ({"0": "b"}, 3)


@pytest.mark.heavy
@pytest.mark.parametrize("retries", [0, 3])
@pytest.mark.parametrize("batch", [2, 1], ids=["sent", "still_queued"])
async def test_an_old_record_for_a_new_cluster_grants_no_further_attempt(
    site, monkeypatch, retries, batch
):
    monkeypatch.setattr("shard_coordinator.executor.jobs.records._BATCH_MAX", batch)
    cluster, deliver = site.cluster, site.cluster.wire.request

    async def refuse_records_of_a(method, url, *rest):
        if url.endswith("/a/jobs"):
            raise TransportFailed("refused", was_sent=False)
        return await deliver(method, url, *rest)

    site.fails = lambda _, key: key == "1"
    await site.start("a", schedule=DAILY | {"retries": retries})
    await site.declare(2)
    await site.start("b", schedule=DAILY | {"retries": retries})
    await cluster.advance(50)
    for key in "01":
        await cluster.move(key, to="b")
    await cluster.until(lambda: site.begun["1"])

    # "a" has kept records from before the failure. They arrive when it owns the shard again.
    cluster.wire.request = refuse_records_of_a
    await cluster.forget()
    await cluster.advance(15)
    await cluster.move("1", to="a")
    cluster.wire.request = deliver
    await cluster.run_jobs(HOUR / 4)
    assert len(site.begun["1"]) == retries + 1


async def test_a_run_that_an_exit_cuts_short_is_repeated_even_without_retries(site):
    schedule = {"every": DAY, "retries": 0}
    site.duration_s = lambda worker, _: 600 if worker == "a" else 0
    (worker,) = await site.start("a", schedule=schedule)
    await site.declare(1)
    await site.cluster.until(lambda: site.begun)
    await deploy(site, worker, schedule)
    await site.cluster.until(lambda: site.done)
    assert site.begun["0"] == 2 * site.done["0"]


@pytest.mark.parametrize(("steps", "step_s", "saved"), [(5, 3, 5), (30, 0.5, 30), (99, 3, 6)])
async def test_a_run_can_use_stored_state_for_as_long_as_an_exit_waits(site, steps, step_s, saved):
    worker, rows, began = site.worker("a", DAILY), {}, asyncio.Event()
    counts = Stored(lambda *_: 0, lambda _, key, value: rows.update({key: value}))

    @worker.shard
    async def run(shard):
        async with counts.open(shard):
            yield

    @worker.job(every=DAY)
    async def count(shard):
        began.set()
        for _ in range(steps):
            async with counts.use(shard) as stored:
                await asyncio.sleep(step_s)
                stored.value += 1

    async with worker:
        await site.declare(1)
        await began.wait()
    assert rows == {"0": saved}


@pytest.mark.parametrize("retries", [0, 3])
async def test_a_timeout_and_the_error_that_follows_are_one_attempt(site, retries):
    worker, calls = site.worker("a", {"every": DAY}), []
    site.duration_s = lambda *_: 2

    @worker.job(every=DAY, timeout_s=5, retries=retries, name='mail "x"')
    async def mail(shard):
        calls.append(shard.key)
        try:
            await asyncio.sleep(60)
        finally:
            raise OSError("closed")

    await site.enter(worker)
    await site.declare(1)
    await site.cluster.run_jobs(400)
    assert len(calls) == retries + 1
    values = {
        (
            one.labels.get("job_name"),
            one.name.removeprefix("shard_executor_job_"),
            one.labels.get("le"),
        ): one.value
        for family in text_string_to_metric_families(worker.health().metrics)
        for one in family.samples
    }
    for name in ("runs_total", "failures_total", "duration_seconds_count"):
        assert values['mail "x"', name, None] == retries + 1
    assert values["sync", "failures_total", None] == 0
    assert values["sync", "duration_seconds_sum", None] == pytest.approx(2, abs=0.1)
    assert [values["sync", "duration_seconds_bucket", le] for le in ("1.0", "3.0", "+Inf")] == [
        0,
        1,
        1,
    ]
