"""Schedules that are functions of the shard."""

import asyncio
import random
import threading
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from tests.client.executor.jobs.site import DAY, HOUR

START = datetime(2027, 1, 15, 8, tzinfo=UTC)
ZONES = """
UTC Europe/Paris Europe/London Africa/Cairo Asia/Tehran Asia/Kolkata Asia/Kathmandu Asia/Shanghai
Australia/Lord_Howe Pacific/Chatham Pacific/Kiritimati Pacific/Pago_Pago America/Anchorage
America/Los_Angeles America/Phoenix America/Chicago America/New_York America/Havana
America/St_Johns America/Sao_Paulo
"""


class PytzZone(tzinfo):
    """Like pytz's zones, it has a name but no `==`."""

    def __init__(self, zone):
        self.zone = zone

    def __str__(self):
        return self.zone


class Table(dict):
    """One column of the tenants' rows, which is also their version."""

    async def versions(self):
        return [
            (key, repr(one) if isinstance(one, Exception) else one) for key, one in self.items()
        ]

    async def read(self, shard):
        if isinstance(value := self[shard.key], Exception):
            raise value
        return value

    async def start(self, site, name, argument, **schedule):
        schedule[argument] = self.read
        (worker,) = await site.start(name, schedule=schedule, keys=self.versions)
        await site.cluster.advance(5)
        return worker

    async def edit(self, site, **values):
        self.update(values)
        await site.cluster.advance(8)


def days_and_hours(dues):
    return [(due.day, due.hour) for due in dues]


async def test_each_tenant_has_its_period_and_follows_an_edit(site):
    table = Table(a="5", b=timedelta(minutes=1), c=Decimal("7.5"), d=None, e=DAY)
    await table.start(site, "w", "every")
    await site.cluster.run_jobs(130)
    assert [set(site.gaps_s(key)) for key in "abc"] == [{5}, {60}, {7.5}]
    assert [len(site.done[key]) for key in "de"] == [0, 1]
    await table.edit(site, a=None, d=2, e=3)
    site.done.clear()
    await site.cluster.advance(10)
    assert {key: set(site.gaps_s(key)) for key in "ade"} == {"a": set(), "d": {2}, "e": {3}}


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("argument", "before", "after", "expected"),
    [
        ("cron", "0 9 * * *", "0 10 * * *", [(15, 9), (16, 10)]),  # edited at 12:00 UTC
        ("cron", "0 9 * * *", "0 15 * * *", [(15, 9), (15, 15)]),
        ("cron", "30 13 * * *", "0 16 * * *", [(15, 16)]),
        ("cron", None, "0 9 * * *", [(16, 9)]),
        ("cron", "", "0 9 * * *", [(16, 9)]),
        ("timezone", "", "America/New_York ", [(15, 9), (15, 9)]),
        ("timezone", PytzZone("UTC"), PytzZone("America/New_York"), [(15, 9), (15, 9)]),
        ("timezone", None, "America/New_York", [(15, 9), (15, 9)]),
        ("timezone", "America/New_York", ZoneInfo("Asia/Calcutta"), [(16, 9)]),
    ],
)
async def test_an_edit_applies_from_its_time_on(site, argument, before, after, expected):
    table = Table(a=before)
    await table.start(site, "w", argument, cron="0 9 * * *")
    await site.cluster.run_jobs(4 * HOUR)
    await table.edit(site, a=after)
    await site.cluster.run_jobs(DAY)
    assert days_and_hours(site.begun["a"]) == expected


@pytest.mark.parametrize(("argument", "value"), [("cron", "0 9 * * *"), ("every", DAY)])
async def test_a_job_that_is_turned_on_again_makes_up_nothing(site, argument, value):
    table = Table(a=value)
    site.fails = lambda *_: True
    worker = await table.start(site, "old", argument)
    await site.cluster.run_jobs(HOUR + 10)
    await table.edit(site, a=None)
    assert (await site.show("a")).jobs[0].last_error is None
    site.fails = lambda *_: False
    await site.cluster.run_jobs(3 * DAY)
    await worker.leave()
    table["a"] = value
    await table.start(site, "new", argument)
    assert not site.done
    await site.cluster.run_jobs(DAY)
    assert len(site.done["a"]) == 1


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("argument", "good", "bad", "message"),
    [
        ("every", 60, "nan", "from 0.01 s"),
        ("every", 60, 0, "from 0.01 s"),
        ("every", 60, "hourly", "seconds or a timedelta"),
        ("every", 60, OSError("postgres://app:hunter2@db\n" + "x " * 300), "://***@db"),
        ("cron", "* * * * *", "9:00", "five fields"),
        ("cron", "* * * * *", "0 0 31 2 *", "bad day-of-month"),
        ("timezone", "UTC", "../Paris", "unknown time zone"),
    ],
)
async def test_a_bad_schedule_is_shown_and_retried_and_stops_nothing_else(
    site, argument, good, bad, message
):
    table, others = Table({"0": bad, "1": good}), []
    constants = {} if argument == "every" else {"cron": "* * * * *"}
    worker = site.worker("w", constants | {argument: table.read, "retries": 0})
    worker.job(every=10, name="tick")(lambda shard: others.append(shard.key))
    await site.enter(worker)
    await site.declare(2)
    await site.cluster.advance(65)
    error = (await site.show("0")).jobs[0].last_error
    assert error.startswith("schedule: ")
    assert message in error
    assert list(site.done) == ["1"]
    assert others.count("0") >= 6
    table["0"] = good  # without a new version
    await site.cluster.advance(70)
    assert site.done["0"]
    assert (await site.show("0")).jobs[0].last_error is None


@pytest.mark.parametrize(("argument", "value"), [("cron", "10 8 * * *"), ("every", 30 * DAY)])
async def test_a_first_run_is_not_lost_to_a_schedules_error_and_a_deploy(site, argument, value):
    table = Table(a=OSError("down"))
    worker = await table.start(site, "old", argument)
    await site.cluster.run_jobs(HOUR)
    await worker.leave()
    table["a"] = value
    await table.start(site, "new", argument)
    assert len(site.done["a"]) == 1


async def test_a_schedules_error_does_not_reset_the_retries(site):
    table = Table(a=30 * DAY)
    site.fails = lambda *_: True
    await table.start(site, "w", "every", retries=6)
    await table.edit(site, a=OSError("x " * 300))
    assert " | last run: OSError: no route" in (await site.show("a")).jobs[0].last_error
    await table.edit(site, a=30 * DAY)
    await site.cluster.run_jobs(HOUR)
    assert len(site.begun["a"]) == 7


async def test_an_edit_whose_lookup_is_slow_skips_no_due_time(site):
    table = Table(a="@daily")

    async def cron(shard):
        await asyncio.sleep(0 if table[shard.key] == "@daily" else 70)
        return table[shard.key]

    await site.start("w", schedule={"cron": cron}, keys=table.versions)
    await site.cluster.advance(5)
    await table.edit(site, a="1 8 * * *")
    await site.cluster.advance(75)
    assert days_and_hours(site.done["a"]) == [(15, 8)]


YEARLY, SOON = "0 0 1 1 *", "2 8 15 1 *"  # it is 8:00 on 15 January


@pytest.mark.parametrize("values", [[YEARLY], ["invalid", YEARLY], [OSError("down"), YEARLY]])
@pytest.mark.parametrize("state", ["running", "failing"])
async def test_an_owed_run_outlasts_edits_with_a_deploy_after_each(site, state, values):
    table = Table(a=SOON)
    site.duration_s = lambda worker, _: 999 if (worker, state) == ("w", "running") else 0
    site.fails = lambda worker, _: worker == "w"
    worker = await table.start(site, "w", "cron")
    await site.cluster.run_jobs(120)
    await table.edit(site, a=values[0])
    for value in values:
        await worker.leave()
        table["a"] = value  # only the record tells the next owner what is owed
        worker = await table.start(site, f"{worker.name}x", "cron")
    assert site.done["a"] == [START + timedelta(minutes=2)]


async def test_a_new_period_keeps_the_latest_due_time_and_its_attempts(site):
    table = Table(a=HOUR)
    site.fails = lambda *_: True
    await table.start(site, "w", "every", retries=4)
    await table.edit(site, a=300 * DAY)
    await site.cluster.run_jobs(HOUR)
    assert site.begun["a"] == 5 * site.begun["a"][:1]
    await site.cluster.operator().run_job("test", "sync", "a")
    await site.cluster.advance(3)
    assert site.begun["a"][5] > START  # and not a time of the new period that was never due


@pytest.mark.heavy
@pytest.mark.parametrize("then", ["stay", "deploy"])
@pytest.mark.parametrize(
    "values", [(YEARLY, SOON, f"{SOON} "), (SOON, f"{SOON} ", YEARLY)], ids=["first", "last"]
)
async def test_either_of_two_edits_during_a_requested_run_may_be_the_change(site, values, then):
    table = Table(a=values[0])
    site.duration_s = lambda *_: 200 if len(site.begun["a"]) == 1 else 0
    worker = await table.start(site, "w", "cron")
    await site.cluster.operator().run_job("test", "sync", "a")
    await site.cluster.until(lambda: site.begun)
    await table.edit(site, a=values[1])
    await site.cluster.advance(120)
    await table.edit(site, a=values[2])
    if then == "deploy":
        await worker.leave()
        await table.start(site, "new", "cron")
    await site.cluster.advance(80)
    assert site.begun["a"][1:] == [START + timedelta(minutes=2)]


@pytest.mark.heavy
@pytest.mark.parametrize(("before", "after", "runs"), [(YEARLY, SOON, 1), (SOON, YEARLY, 0)])
@pytest.mark.parametrize("then", ["restart", "move"])
async def test_an_edit_applies_while_its_restart_waits(site, then, before, after, runs):
    table, loaded = Table(a=before), {}

    async def load(shard):
        loaded[shard.key] = table[shard.key]
        yield

    async def cron(shard):
        return (loaded if then == "restart" else table)[shard.key]

    async def export(_shard):
        await asyncio.sleep(150)

    for name in "vw":
        worker = site.worker(name, {"cron": cron}, keys=table.versions)
        worker.shard(load)
        worker.job(every=300 * DAY)(export)
        await site.enter(worker)
        await site.cluster.advance(5)
    await table.edit(site, a=after)
    if then == "move":
        await site.cluster.operator().move_shard("test", "a", "w", reason="test")
    await site.cluster.advance(150)
    assert site.done["a"] == runs * [START + timedelta(minutes=2)]


@pytest.mark.parametrize("has_task", [False, True])
async def test_a_new_version_brings_the_retry_of_a_constant_schedule_forward(site, has_task):
    async def task(_shard):
        await asyncio.Event().wait()

    table = Table(a="revoked")
    site.fails = lambda *_: table["a"] == "revoked"
    worker = site.worker("w", {"every": 300 * DAY, "retries": 1}, keys=table.versions)
    if has_task:
        worker.task(task)
    await site.enter(worker)
    await site.cluster.advance(10)
    await table.edit(site, a="valid")
    assert site.begun["a"] == 2 * site.done["a"] != []


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("fault", "count", "is_ready"),
    [("zone", 4, True), ("zone", 24, False), ("request", 4, True), ("hang", 30, False)],
)
async def test_a_few_bad_tenants_leave_a_new_worker_ready(site, fault, count, is_ready):
    async def zone(shard):
        await asyncio.sleep(999 if fault == "hang" else 1)
        return "UTC+2" if fault == "zone" and int(shard.key) < count else "UTC"

    site.fails = lambda *_: True
    schedule = {"cron": "@monthly", "timezone": zone, "timeout_s": 200}
    (worker,) = await site.start("w", schedule=schedule, max_concurrent_jobs=4)
    for declared in (4, 30):  # the bad tenants come first
        await site.declare(declared)
        await site.cluster.advance(15)
        worker.health()
    for key in range(count) if fault == "request" else ():
        await site.cluster.operator().run_job("test", "sync", key)
    await site.cluster.advance(310 if fault == "hang" else 10)
    assert worker.health().is_ready == is_ready
    assert (worker._scheduler.report()["sync"].regressed == 0) == is_ready


async def test_lookups_have_the_limits_of_runs(site):
    active, counts, threads = set(), [], set()

    async def cron(shard):
        active.add(shard.key)
        counts.append(len(active))
        try:
            await asyncio.sleep(999 if shard.key == "0" else 15)
        finally:
            active.remove(shard.key)
        return None if shard.key == "1" else "1 8 * * *"

    def timezone(shard):
        threads.add(threading.current_thread())
        assert shard.key != "1"
        return "Europe/London"

    schedule = {"cron": cron, "timezone": timezone, "timeout_s": 20}
    await site.start("w", schedule=schedule, max_concurrent_jobs=3)
    await site.declare(16)
    await site.cluster.advance(150)  # some lookups end after the due time
    assert (max(counts), len(site.done)) == (3, 14)
    assert threading.current_thread() not in threads
    errors = [(await site.show(key)).jobs[0].last_error for key in "01"]
    assert errors == ["schedule: TimeoutError: the run took over 20 s", None]


async def test_a_frequent_schedule_writes_once_a_minute_and_survives_a_deploy(site):
    table = Table(a=5)
    worker = await table.start(site, "old", "every")
    store, commands = site.cluster._node.replica, []
    execute = store.execute
    store.execute = lambda entry: commands.append(type(entry).__name__) or execute(entry)
    await site.cluster.advance(140)
    assert commands.count("RecordJobs") == 2
    await worker.leave()
    await table.start(site, "new", "every")
    assert set(site.gaps_s("a")) == {5}


async def test_a_name_outlasts_its_function_which_can_have_several(site):
    (old,) = await site.start("old", schedule={"every": DAY})
    await site.declare(1)
    await site.cluster.until(lambda: site.done)
    await old.leave()
    new, dues = site.cluster.executor("new", on_start=None, on_stop=None), []

    @new.job(every=DAY, name="sync")
    @new.job(cron="@daily", name="nightly")
    async def renamed(_shard, due):
        dues.append(due)

    await site.enter(new)
    await site.cluster.run_jobs(DAY)
    assert sorted(dues) == sorted([site.done["0"][0] + timedelta(1), START + timedelta(hours=16)])


def daily_times(hour, zone, begin, end):
    """Find when a wall clock in the zone first reaches the hour on each day."""
    step, at = timedelta(minutes=15), begin.replace(minute=0, second=0, microsecond=0)

    def day(at):
        return (at.astimezone(ZoneInfo(zone)).replace(tzinfo=None) - timedelta(hours=hour)).date()

    while (at := at + step) <= end:
        if at > begin and day(at) > day(at - step):
            yield at, zone


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_a_week_in_twenty_zones_with_a_clock_change_edits_and_deploys(site):
    rng, zones = random.Random(1), ZONES.split()
    hours = [0, 2, 9, 23, None]  # on 14 March, Havana skips 0:00, and New York 2:00
    table = Table({str(n): (hours[n // 20 % 5], zones[n % 20]) for n in range(200)})

    async def cron(shard):
        hour, _ = table[shard.key]
        return None if hour is None else f"0 {hour} * * *"

    async def start(name):
        schedule = {"cron": cron, "timezone": lambda shard: table[shard.key][1]}
        return (await site.start(name, schedule=schedule, keys=table.versions))[0]

    def now():
        return datetime.fromtimestamp(site.cluster._clock.wall_ms() / 1000, UTC)

    async def run_until(at):
        await site.cluster.run_jobs((at - now()).total_seconds())

    begin = datetime(2027, 3, 11, 0, 5, tzinfo=UTC)
    await run_until(begin)
    workers, expected = [await start(name) for name in "abc"], {key: [] for key in table}
    site.duration_s = lambda *_: 1
    for step in range(8):
        end = begin + timedelta(hours=21)
        for key, (hour, zone) in table.items():
            expected[key] += () if hour is None else daily_times(hour, zone, begin, end)
        await run_until(end - timedelta(minutes=5, seconds=1))  # so that runs are due in the deploy
        workers.append(await start(f"new{step}"))
        await asyncio.gather(workers.pop(0).leave(), site.cluster.elect(step % 3))
        await run_until(begin := end)
        edits = {key: (rng.choice(hours), rng.choice(zones)) for key in rng.sample([*table], 25)}
        await table.edit(site, **edits)
    assert sum(map(len, expected.values())) > 1000
    for key, times in expected.items():
        assert [(due.astimezone(UTC), str(due.tzinfo)) for due in site.begun[key]] == times, key
