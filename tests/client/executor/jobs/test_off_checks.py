"""A job whose schedule becomes None stops running, also if its key gets no new version."""

import asyncio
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
async def test_runs_are_skipped_while_the_job_is_off(site, argument, on, off):
    setting = Setting(on)
    await start(site, **{argument: setting.read})
    assert await runs_within(site, HOUR) == 6
    setting.value = off
    assert await runs_within(site, HOUR) == 0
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
    assert setting.reads == (4 if cause == "failed check" else 3)


@pytest.mark.parametrize(("hanging", "late_s"), [(8, 16), (1, 17)])
async def test_checks_that_keep_hanging_do_not_hold_up_a_burst(site, hanging, late_s):
    keys, reads = [*"abcdefgh"], []

    async def cron(_shard):
        reads.append(1)
        if (number := len(reads) - len(keys)) <= 0:
            return "0 9 * * *"
        await asyncio.sleep(DAY if number <= hanging else 1.5)
        return None

    await site.start("w", schedule={"cron": cron}, keys=keys, max_concurrent_jobs=1)
    await site.cluster.run_jobs(HOUR - 1)
    await site.cluster.advance(1 + late_s)
    assert len(site.done) == hanging  # after a single hang, the others are still found to be off
    assert len(reads) - len(keys) == (3 if hanging > 1 else len(keys))


@pytest.mark.parametrize(("cron", "runs"), [("0 9 15 1 *", 1), ("0 9 15 * *", 0)])
async def test_a_single_date_runs_although_no_date_follows_it(site, cron, runs):
    setting = Setting(cron)
    await start(site, cron=setting.read)
    setting.value = None
    assert await runs_within(site, 2 * HOUR) == runs


async def test_a_frequent_job_is_checked_every_five_minutes(site):
    setting = Setting(60)
    await start(site, every=setting.read)
    assert await runs_within(site, 1020) == 17
    assert setting.reads == 4


async def test_a_job_that_is_off_is_not_retried_and_runs_on_request(site):
    setting = Setting(DAY)
    site.fails = lambda *_: True
    await start(site, every=setting.read)
    setting.value = None
    await site.cluster.run_jobs(900)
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
