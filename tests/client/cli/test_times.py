"""Times that users give to `shardctl`, in options such as `--at` and `--since`, become UTC."""

import time
from datetime import UTC, datetime, timedelta, timezone

import pytest

from shard_coordinator.cli.times import TIMESTAMP, parse_time

NOW = datetime(2026, 11, 30, 12, 0, tzinfo=timezone(timedelta(hours=2)))


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("03:10", "2026-11-30T01:10:00.000000Z"),
        ("12:00:00", "2026-11-30T10:00:00.000000Z"),
        ("12:01", "2026-11-29T10:01:00.000000Z"),  # after NOW, so yesterday
        ("90s", "2026-11-30T09:58:30.000000Z"),
        ("2d", "2026-11-28T10:00:00.000000Z"),
        ("2026-11-30", "2026-11-29T22:00:00.000000Z"),
        ("2026-11-30T03:10", "2026-11-30T01:10:00.000000Z"),
        ("2026-11-30T03:10:00.5Z", "2026-11-30T03:10:00.500000Z"),
        ("2026-11-30T03:10+01:00", "2026-11-30T02:10:00.000000Z"),
    ],
)
def test_a_time_is_absolute_or_the_latest_such_time_of_day_or_a_duration_ago(text, utc):
    assert parse_time(text, NOW) == utc


@pytest.mark.parametrize(
    "text", ["", "24:00", "3", "yesterday", "2026-13-01", "0001-01-01", "9" * 20 + "d"]
)
def test_an_invalid_time_parses_to_none(text):
    assert parse_time(text, NOW) is None


def test_a_time_of_day_is_in_the_zone_of_the_current_time():
    now_in_utc = NOW.astimezone(UTC)
    assert parse_time("00:00", now_in_utc) == "2026-11-30T00:00:00.000000Z"
    assert parse_time("00:00", NOW) == "2026-11-29T22:00:00.000000Z"


def test_local_times_use_the_utc_offset_of_their_date(monkeypatch):
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            # `TIMESTAMP` is the type of those options. It parses in the local time zone.
            assert TIMESTAMP("2026-01-10T12:00") == "2026-01-10T11:00:00.000000Z"
            assert TIMESTAMP("2026-07-10T12:00") == "2026-07-10T10:00:00.000000Z"
            # Summer time ended at 03:00 that morning, so the evening before was still at UTC+2.
            after_change = datetime.fromisoformat("2026-10-25T08:00")
            assert parse_time("23:00", after_change) == "2026-10-24T21:00:00.000000Z"
            assert parse_time("12h", after_change) == "2026-10-24T19:00:00.000000Z"
    finally:
        time.tzset()
