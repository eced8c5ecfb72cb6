"""How an answer of `wake_in` is read."""

import math
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from zoneinfo import ZoneInfo

import pytest

from shard_coordinator.executor.shards.wake_times import SLEEP_MAX_S, seconds_until

NOW_S = 1_800_000_000
DUE_S = NOW_S + 90


@pytest.mark.parametrize(
    "answer",
    [
        *(90, 90.0, Decimal(90), Fraction(90), timedelta(seconds=90)),
        *(DUE_S * per_s for per_s in (1, 10**3, 10**6, 10**9)),
        *(datetime.fromtimestamp(DUE_S, zone) for zone in (UTC, ZoneInfo("Asia/Kolkata"))),
    ],
)
def test_each_form_of_a_time_is_read(answer):
    assert seconds_until(answer, NOW_S) == 90


@pytest.mark.parametrize(
    "answer", [-5, -math.inf, NOW_S - 86_400, datetime(2001, 1, 1, tzinfo=UTC)]
)
def test_a_past_time_is_due(answer):
    assert seconds_until(answer, NOW_S) == 0


@pytest.mark.parametrize(
    "answer",
    [1e9, 1e12, sys.maxsize, 1e300, timedelta(seconds=DUE_S), datetime.max.replace(tzinfo=UTC)],
)
def test_a_constant_for_never_sleeps_as_long_as_possible(answer):
    assert seconds_until(answer, NOW_S) == SLEEP_MAX_S


@pytest.mark.parametrize("answer", [datetime(2030, 1, 1), date(2030, 1, 1), "90", True, math.nan])  # noqa: DTZ001
def test_an_unclear_answer_is_refused(answer):
    with pytest.raises((TypeError, ValueError), match="wake_in"):
        seconds_until(answer, NOW_S)
