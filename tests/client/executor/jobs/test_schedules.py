"""Due times, and the checks at registration."""

import zoneinfo
from bisect import bisect
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

import msgspec
import pytest

from coordinator.api.schemas.jobs import JobsRequest
from coordinator.core.model import jobs as model
from shard_coordinator import Executor
from shard_coordinator.executor.jobs import definitions, records, scheduler
from shard_coordinator.executor.jobs.definitions import define_job
from shard_coordinator.executor.jobs.progress import CLOCK_SKEW_MS, OFF_MS, ShardJob
from shard_coordinator.executor.jobs.retries import Failure
from shard_coordinator.executor.jobs.schedules import parse_schedule

HOUR, DAY = 3_600_000, 86_400_000
NEW_YEAR = round(datetime(2027, 1, 1, tzinfo=UTC).timestamp()) * 1000


def sync(shard):
    return shard


def job(function=sync, **options):
    return define_job(
        function, **dict.fromkeys(("every", "cron", "timezone", "timeout_s")) | options
    )


def test_every_spreads_similar_keys_over_the_period_as_in_every_release():
    schedule = job(every=timedelta(hours=1)).schedule
    minutes = Counter(schedule.after(f"tenant{n}", 0) // 60_000 for n in range(6000))
    assert sorted(minutes) == list(range(60))
    assert max(minutes.values()) < 140
    assert schedule.after("acme", 0) == 428262


@pytest.mark.heavy
@pytest.mark.parametrize("zone", ["Europe/Paris", "America/Santiago", "Australia/Lord_Howe", None])
@pytest.mark.parametrize("cron", ["0 9 * * *", "15 2 * * *", "0 0 * * *", "30 23 * * *"])
def test_daylight_saving_neither_doubles_nor_drops_a_daily_run(zone, cron):
    schedule, times = parse_schedule("report", None, cron, zone), [NEW_YEAR]
    while len(times) < 367:
        times.append(schedule.after("", times[-1]))
    for due, following in pairwise(times[1:]):
        first, second = (
            datetime.fromtimestamp(at / 1000, schedule.zone) for at in (due, following)
        )
        assert second.date() - first.date() == timedelta(days=1)
        assert cron != "0 9 * * *" or second.hour == 9
        if following - due != DAY:  # an owner may arrive at any moment of such a day
            for at in range(due, following, HOUR // 6):
                assert (schedule.latest("", at), schedule.after("", at)) == (due, following)


@pytest.mark.parametrize("cron", ["* * * * *", "* 9-17 * * MON", "0,1,7 0 29 2 *"])
def test_latest_finds_the_last_of_many_missed_times(cron):
    schedule = job(cron=cron).schedule
    for at in range(NEW_YEAR, NEW_YEAR + 7 * DAY, 5 * HOUR + 1234):
        latest = schedule.latest("", at)
        assert schedule.after("", latest - 1) == latest <= at < schedule.after("", latest)


@pytest.mark.parametrize(
    ("cron", "arrives_h", "due_h"),
    [
        ("0 9 * * *", 8, 33),  # the clock was set back
        ("0 9 * * *", 14, 33),
        ("0 9 * * *", 100, 81),  # after downtime
        ("0 10 * * *", 14, 34),  # the new schedule did not exist at 10:00
        ("0 15 * * *", 14, 15),
        ("0 10 * * *", 40, 34),
        ("0 20 9 * *", 40, 33),  # the old schedule's run is still owed
        ("0 9 * * *", -2400, -2391),  # the clock had been 100 days ahead
    ],
)
def test_an_owner_continues_from_a_run_at_nine(cron, arrives_h, due_h):
    old = ShardJob(job(cron="0 9 * * *"), "acme", None, NEW_YEAR)
    old.succeed(old.ready_ms, old.ready_ms, 1)
    now_ms = NEW_YEAR + arrives_h * HOUR
    new = ShardJob(job(cron=cron), "acme", old.record, now_ms)
    assert new.due_ms(max(now_ms, new.ready_ms)) == NEW_YEAR + due_h * HOUR


@pytest.mark.parametrize(
    ("cron", "zone", "times"),
    [
        ("0 0 * * sat-sun", None, "2027-01-02T00:00Z 2027-01-03T00:00Z 2027-01-09T00:00Z"),
        ("0 0 * * */2", None, "2026-01-01T00:00Z 2026-01-03T00:00Z 2026-01-04T00:00Z"),
        ("0 0 L * *", None, "2015-09-30T00:00Z 2015-10-31T00:00Z 2015-11-30T00:00Z"),
        ("0 0 2 * FRI", None, "2023-05-02T00:00Z 2023-05-05T00:00Z"),  # either field
        ("0 0 */2 * FRI", None, "2023-05-05T00:00Z 2023-05-19T00:00Z"),  # both, as in Debian
        ("0 0 * * 0-4", "America/Chicago", "2021-03-14T00:00-06 2021-03-15T00:00-05"),
        ("0 0 * * 0", "America/Santiago", "2022-09-04T00:00-04 2022-09-11T01:00-03"),
        ("0 0 * * *", "Europe/Warsaw", "2017-03-26T00:00+01 2017-03-27T00:00+02"),
        ("0 8 * * 1", "Europe/Amsterdam", "2017-10-23T08:00+02 2017-10-30T08:00+01"),
        ("30 2 * * 0", "Europe/Amsterdam", "2023-03-19T02:30+01 2023-03-26T03:00+02"),
        ("0 */1 * * *", "America/Los_Angeles", "2020-03-08T01:00-08 2020-03-08T03:00-07"),
        ("0 2 * * *", "America/New_York", "2013-03-09T02:00-05 2013-03-10T03:00-04"),
        (
            "30 * * * *",
            "Europe/Helsinki",
            "2017-10-29T03:30+03 2017-10-29T03:30+02 2017-10-29T04:30+02",
        ),
    ],
)
def test_due_times_that_other_schedulers_got_wrong(cron, zone, times):
    schedule = job(cron=cron, timezone=zone).schedule
    times_ms = [round(datetime.fromisoformat(one).timestamp()) * 1000 for one in times.split()]
    for due, following in pairwise(times_ms):
        assert (schedule.latest("", following - 1), schedule.after("", due)) == (due, following)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name",
    [
        "Pacific/Chatham",
        "Australia/Lord_Howe",
        "America/Havana",
        "America/Nuuk",
        "Antarctica/Troll",
    ],
)
@pytest.mark.parametrize(
    ("cron", "minutes", "hours"),
    [
        ("45 */3 * * *", [45], range(0, 24, 3)),
        ("0 */2 * * *", [0], range(0, 24, 2)),
        ("*/15 3 * * *", range(0, 60, 15), [3]),
        ("*/30 0-2,23 * * *", [0, 30], [0, 1, 2, 23]),
    ],
)
def test_a_wildcard_is_due_whenever_the_clock_matches_around_a_change(name, cron, minutes, hours):
    schedule = job(cron=cron, timezone=name).schedule

    def clock(at):
        return datetime.fromtimestamp(at / 1000, schedule.zone)

    days = range(NEW_YEAR, NEW_YEAR + 365 * DAY, DAY)
    changes = [day for day in days if clock(day).utcoffset() != clock(day + DAY).utcoffset()]
    assert changes
    for day in changes:
        times = range(day - 3 * DAY, day + 4 * DAY, HOUR // 4)
        dues = [at for at in times if clock(at).minute in minutes and clock(at).hour in hours]
        for at in range(day - 3 * HOUR, day + DAY + 3 * HOUR, HOUR // 4):
            index = bisect(dues, at)
            assert [schedule.latest("", at), schedule.after("", at)] == dues[index - 1 : index + 1]


@pytest.mark.parametrize("name", ["Asia/Calcutta", "Europe/Kiev", "America/Port-au-Prince", "UTC"])
def test_a_zone_is_found_in_any_letter_case_without_the_systems_zones(name):
    zoneinfo.reset_tzpath([])
    try:
        for text in (name, name.lower(), name.upper()):
            zoneinfo.ZoneInfo.clear_cache(only_keys=[name])
            assert str(job(cron="@daily", timezone=text).schedule.zone).lower() == name.lower()
    finally:
        zoneinfo.reset_tzpath()


def test_the_kit_and_the_nodes_have_the_same_limits():
    assert (CLOCK_SKEW_MS, scheduler._JOBS_MAX) == (model.CLOCK_SKEW_MS, model.JOBS_MAX)
    record = {"key": "acme", "job": "x" * definitions._NAME_CHARS_MAX, "next_ms": OFF_MS}
    batch = {"records": [record] * records._BATCH_MAX, "read": ["acme"] * records._BATCH_MAX}
    msgspec.convert({"incarnation": "a" * 32, **batch}, JobsRequest)


@pytest.mark.parametrize(
    ("cron", "retries", "expected_s"),
    [
        ("@daily", None, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]),
        ("@monthly", 10**9, [1, 2, 4, 8, 16, 32, 64, 128, 256, *[300] * 1100]),
        ("@daily", 5, [1, 4, 17, 72, 300]),
        ("@daily", 3, [1, 17, 300]),
        ("@daily", 2, [1, 300]),
        ("@daily", 1, [300]),
        ("* * * * *", 3, [1, 5, 30]),
    ],
)
def test_the_wait_for_a_retry_grows_up_to_five_minutes(cron, retries, expected_s):
    failing, waits_s = ShardJob(job(cron=cron, retries=retries), "acme", None, NEW_YEAR), []
    for _ in expected_s:
        now_ms = failing.ready_ms
        failing.fail(failing.begin(now_ms), Failure("down", now_ms), jitter=0.0)
        waits_s.append(round((failing.ready_ms - now_ms) / 1000))
    assert waits_s == expected_s


def test_a_due_time_during_a_failed_run_does_not_wait_like_its_retry():
    failing = ShardJob(job(cron="@hourly", retries=1), "acme", None, NEW_YEAR - 1)
    failing.fail(failing.begin(NEW_YEAR), Failure("down", NEW_YEAR + HOUR + 5), jitter=0.0)
    assert failing.ready_ms == NEW_YEAR + HOUR + 5


def test_a_clock_that_is_set_back_grants_no_further_attempt():
    definition = job(cron="@daily", retries=0)
    old = ShardJob(definition, "acme", None, NEW_YEAR - 1)
    old.fail(NEW_YEAR, Failure("down", NEW_YEAR + 5), jitter=0.0)
    new = ShardJob(definition, "acme", old.record, NEW_YEAR - HOUR)
    assert (new.ready_ms, new.abandoned_due_ms) == (NEW_YEAR + DAY, NEW_YEAR)


@pytest.mark.parametrize(
    ("cron", "hours"),
    [
        ("@hourly", 1),
        (" @Daily\n", 24),
        ("@midnight", 24),
        ("@weekly", 48),
        ("@monthly", 31 * 24),
        ("@yearly", 365 * 24),
        ("@annually", 365 * 24),
    ],
)
def test_nicknames_mean_the_same_as_in_cron(cron, hours):
    assert job(cron=cron).schedule.after("", NEW_YEAR) == NEW_YEAR + hours * HOUR


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either `every` or `cron`"),
        ({"every": 5, "cron": "* * * * *"}, "not both"),
        ({"every": 0}, "from 0.01 s"),
        ({"every": float("nan")}, "from 0.01 s"),
        ({"every": "5m"}, "seconds or a timedelta"),
        ({"every": True}, "seconds or a timedelta"),
        ({"every": 60, "timezone": "UTC"}, "only to `cron`"),
        ({"every": 60, "timeout_s": 0}, "more than 0"),
        ({"every": 60, "timeout_s": timedelta(1)}, "must be a number"),
        ({"cron": 9}, "must be text"),
        ({"cron": "0 25 * * *"}, "bad hour"),
        ({"cron": "*/0 * * * *"}, "bad minute"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */31 2 MON#5"}, "matches no date"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "*/90 * * * *"}, "cannot exceed 60; use `every`"),
        ({"cron": "0 8 * * FRI-MON"}, "bad day-of-week"),
        ({"cron": "@reboot"}, "one of @hourly"),
        ({"cron": "* 2 * 3 0L", "timezone": "Europe/Paris"}, "matches no date"),
        ({"every": 60, "retries": -1}, "0 or more"),
        ({"every": 60, "retries": True}, "an integer"),
        ({"every": lambda: 60}, "`every` must take"),
        ({"every": sync, "cron": sync}, "not both"),
        ({"every": 60, "timezone": sync}, "only to `cron`"),
        ({"cron": "0 25 * * *", "timezone": sync}, "bad hour"),
        ({"cron": sync, "timezone": "Paris"}, "unknown time zone"),
        ({"cron": "0 9 * * *", "timezone": "Paris"}, "unknown time zone 'Paris'"),
        ({"cron": "0 9 * * *", "timezone": "Europe"}, "unknown time zone"),
        ({"cron": "0 9 * * *", "timezone": ""}, "unknown time zone"),
        ({"cron": "0 9 * * *", "timezone": 2}, "a name or a ZoneInfo"),
    ],
)
def test_a_bad_schedule_names_the_job_and_the_cause(options, message):
    with pytest.raises((TypeError, ValueError), match=f"job 'sync'.*{message}"):
        job(**options)


async def test_a_function_that_cannot_be_a_job_is_refused():
    def generator(shard):
        yield shard

    def swapped(due, shard): ...

    def without_shard(): ...

    executor = Executor("127.0.0.1:1", namespace="test", name="a")
    assert executor.job(every=60)(sync) is sync
    for function, message in [
        (partial(sync), "two jobs are named 'sync'"),
        (lambda _: None, "define it with `def`"),
        (swapped, "the shard first"),
        (generator, "must not `yield`"),
        (without_shard, r"must take \(shard\)"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            executor.job(every=60)(function)
    for name in ("", "a\nb", "x" * 129, 5):
        with pytest.raises((TypeError, ValueError), match="a job's `name` must"):
            executor.job(every=60, name=name)(sync)
    executor.job(sync)
    with pytest.raises(TypeError, match=r"sync.* needs a schedule"):
        await executor.__aenter__()


def test_due_is_passed_only_to_a_function_that_asks_for_it():
    def by_name(_shard, *, due=None):
        return due

    def by_position(_shard, when):
        return when

    def with_default(_shard, limit=5):
        return limit

    functions = (by_name, by_position, with_default)
    assert [job(one, every=1).call("shard", "due") for one in functions] == ["due", "due", 5]
