"""A job whose schedule becomes None stops running, also if its key gets no new version."""

import asyncio
import logging
import threading

import pytest

from tests.client.executor.jobs.site import DAY, HOUR


class Setting:
    """A tenant's value of `every` or `cron`."""

    def __init__(self, value):
        self.value, self.reads = value, 0

    async def read(self, _shard):
        self.reads += 1
        if isinstance(self.value, Exception):
            raise self.value
        return self.value


async def start(site, **schedule):
    await site.start("w", schedule=schedule, keys=["a"])
    await site.cluster.advance(5)


async def runs_within(site, seconds):
    site.begun.clear()
    await site.cluster.run_jobs(seconds)
    return len(site.begun["a"])


@pytest.mark.parametrize("off", [None, " "])
@pytest.mark.parametrize(("argument", "on"), [("every", 600), ("cron", "*/10 * * * *")])
async def test_runs_are_skipped_while_the_job_is_off(site, argument, on, off, caplog):
    caplog.set_level(logging.INFO, "shard_coordinator.jobs")
    setting = Setting(on)
    await start(site, **{argument: setting.read})
    assert await runs_within(site, HOUR) == 6
    setting.value = off
    assert await runs_within(site, 600) <= 1
    assert await runs_within(site, HOUR) == 0
    assert caplog.text.count("job_turned_off") == 1
    setting.value = on
    assert await runs_within(site, HOUR) == 6  # and none is made up for


@pytest.mark.parametrize(("later", "runs"), [("on", 1), ("off", 0)])
@pytest.mark.parametrize("cause", ["failed check", "recent check"])
async def test_a_result_from_before_a_due_time_does_not_drop_its_run(site, cause, later, runs):
    cron = "0,30 9 * * *" if cause == "failed check" else "28,30 9 * * *"
    setting = Setting(cron)
    await start(site, cron=setting.read)
    setting.value = None
    assert await runs_within(site, HOUR + 29 * 60) == 0
    setting.value = OSError("no settings")
    assert await runs_within(site, 120) == 0
    assert not (await site.cluster.operator().jobs("test"))[0].late
    setting.value = cron if later == "on" else None
    assert await runs_within(site, HOUR) == runs
    assert [due.minute for due in site.begun["a"]] == [30] * runs
    assert setting.reads == (6 if cause == "failed check" else 4)


@pytest.mark.parametrize("duration_s", [2, DAY])
async def test_a_slow_function_delays_no_run(site, duration_s):
    keys, reads = [*"abcdefgh"], []

    async def cron(_shard):
        reads.append(1)
        await asyncio.sleep(duration_s * (len(reads) > len(keys)))
        return "0 9 * * *"

    await site.start("w", schedule={"cron": cron}, keys=keys, max_concurrent_jobs=2)
    await site.cluster.run_jobs(HOUR - 1)
    await site.cluster.advance(2)
    assert (len(site.done), len(reads)) == (len(keys), 2 * len(keys))


async def test_checks_take_at_most_half_of_the_slots(site):
    reads = []

    async def cron(_shard):
        reads.append(1)
        await asyncio.sleep(DAY * (len(reads) > 4))
        return "11 8 * * *"

    await site.start("w", schedule={"cron": cron}, keys=[*"abcd"], max_concurrent_jobs=2)
    await site.cluster.run_jobs(361)
    assert len(reads) == 5


@pytest.mark.heavy
async def test_checks_that_hang_take_few_threads(site):
    keys, reads, may_end = [*"abcd"], [], threading.Event()

    def cron(_shard):
        reads.append(1)
        if len(reads) > len(keys):
            may_end.wait()
        return "0 9 * * *"

    await site.start("w", schedule={"cron": cron}, keys=keys, max_concurrent_jobs=2)
    try:
        await site.cluster.run_jobs(HOUR + 60)
    finally:
        may_end.set()
    assert (len(site.done), len(reads)) == (len(keys), len(keys) + 1)


@pytest.mark.parametrize("failures", [0, 9])
@pytest.mark.parametrize("cron", ["0 9 15 1 *", "0 9 * * *"])
async def test_the_last_appointment_runs_although_none_follows_it(site, cron, failures):
    ends_at = site.cluster.time() + HOUR - 60

    async def next_appointment(_shard):
        return cron if site.cluster.time() < ends_at else None

    site.fails = lambda *_: len(site.begun["a"]) <= failures
    await start(site, cron=next_appointment)
    assert await runs_within(site, 2 * DAY) == failures + 1


async def test_a_check_for_the_next_run_drops_no_retry_of_the_last(site):
    setting = Setting("0,30 9 * * *")
    site.fails = lambda *_: setting.reads < 3
    await start(site, cron=setting.read)
    await site.cluster.run_jobs(HOUR)
    setting.value = None
    await site.cluster.run_jobs(HOUR)
    assert [due.minute for due in site.done["a"]] == [0]


async def test_no_check_begins_while_a_run_waits_for_a_slot(site):
    setting = Setting("11 8 * * *")
    site.duration_s = lambda *_: 20
    worker = site.worker("w", {"cron": "6 8 * * *"}, keys=[*"ab"], max_concurrent_jobs=2)
    worker.job(cron=setting.read, name="report")(lambda _shard: None)
    await site.enter(worker)
    await site.cluster.run_jobs(355)
    await site.cluster.advance(10)
    assert (len(site.begun), setting.reads) == (1, 2)
    await site.cluster.until(lambda: setting.reads == 4)


@pytest.mark.heavy
async def test_a_job_whose_runs_leave_no_gap_is_turned_off(site):
    setting = Setting(20)
    site.duration_s = lambda *_: 30
    await start(site, every=setting.read)
    setting.value = None
    await site.cluster.advance(360)
    assert await runs_within(site, 60) == 0


async def test_a_frequent_job_is_checked_every_five_minutes(site):
    setting = Setting(60)
    await start(site, every=setting.read)
    assert await runs_within(site, 1020) == 17
    assert setting.reads == 4


async def test_a_job_that_is_off_is_not_retried_and_runs_on_request(site):
    setting = Setting(600)
    site.fails = lambda *_: True
    await start(site, every=setting.read)
    setting.value = None
    await site.cluster.run_jobs(1200)
    assert await runs_within(site, HOUR) == 0
    await site.cluster.advance(5)
    assert (await site.show("a")).jobs[0].last_error is None
    site.fails = lambda *_: False
    await site.cluster.operator().run_job("test", "sync", "a")
    await site.cluster.until(lambda: site.done["a"])


@pytest.mark.parametrize("later", [OSError("no settings"), 7, "nonsense"])
async def test_other_results_change_nothing(site, later, caplog):
    setting = Setting(600)
    await start(site, every=setting.read)
    setting.value = later
    assert await runs_within(site, HOUR) == 6
    assert ("job_check_failed" in caplog.text) == isinstance(later, Exception)
    assert "job_failed" not in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_function_that_hangs_stops_no_run_and_takes_one_thread(site, kind):
    calls, may_end = [], threading.Event()

    def plain(_shard):
        calls.append(1)
        if len(calls) > 1:
            may_end.wait()
        return 600

    async def hanging(_shard):
        calls.append(1)
        await asyncio.sleep(DAY * (len(calls) > 1))
        return 600

    await start(site, every=plain if kind == "plain" else hanging)
    try:
        assert await runs_within(site, 1800) == 3
    finally:
        may_end.set()
    assert len(calls) == 2 if kind == "plain" else len(calls) > 2
