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
