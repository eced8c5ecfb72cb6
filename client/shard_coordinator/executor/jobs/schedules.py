"""The due times of a job, as pure functions. Times are Unix milliseconds.

They depend only on the schedule and the shard's key, so every owner computes the same ones.
"""

import functools
import hashlib
import re
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

MINUTE_MS: Final = 60_000
_EVERY_MIN_S: Final = 0.01
_EVERY_MAX_S: Final = 366 * 86_400
_STEPS_MAX: Final = (60, 24, 31, 12, 7)  # by field
_CRON_FIELDS: Final = "minute, hour, day of month, month and day of week"


class Every:
    """A fixed period, within which each shard has its own offset."""

    zone: Final[tzinfo] = UTC

    def __init__(self, job: str, period_ms: int) -> None:
        self.period_ms: Final = period_ms
        self._job: Final = job

    def latest(self, key: str, at_ms: int) -> int:
        """Return the last due time up to `at_ms`."""
        digest = hashlib.sha256(f"{self._job}\n{key}".encode()).digest()
        return at_ms - (at_ms - int.from_bytes(digest[:6])) % self.period_ms

    def after(self, key: str, at_ms: int) -> int:
        """Return the first due time after `at_ms`."""
        return self.latest(key, at_ms) + self.period_ms

    first = latest
    """A new shard runs at once, for the period in which it arrives."""


class Cron:
    """A cron expression in a time zone. All shards have the same due times."""

    def __init__(self, expression: str, zone: tzinfo) -> None:
        self.zone: Final = zone
        self._expression: Final = expression
        self._after_minute: Final = functools.lru_cache(maxsize=256)(self._search)
        sample = list(islice(CronSim(expression, datetime(2024, 1, 1, tzinfo=UTC)), 101))
        if len(sample) < 2:
            raise CronSimError("It matches no date")
        self.period_ms: Final = (sample[-1] - sample[0]) // timedelta(milliseconds=len(sample) - 1)
        """The mean time between due times."""

    def _search(self, minute: int) -> int:
        # In an hour that occurs twice, the first match may be one that has passed.
        matches = CronSim(self._expression, datetime.fromtimestamp(minute * 60, self.zone))
        times_ms = (round(match.timestamp()) * 1000 for match in matches)
        return next(at_ms for at_ms in times_ms if at_ms > minute * MINUTE_MS)

    def after(self, _key: str, at_ms: int) -> int:
        """Return the first due time after `at_ms`."""
        return self._after_minute(at_ms // MINUTE_MS)

    def latest(self, key: str, at_ms: int) -> int:
        """Return the last due time up to `at_ms`."""
        # A reverse iteration would omit a time that daylight saving has skipped.
        back_ms = MINUTE_MS
        while self.after(key, at_ms - back_ms) > at_ms:
            back_ms *= 2
        due_ms = self.after(key, at_ms - back_ms)
        while back_ms > MINUTE_MS // 2:
            back_ms //= 2
            if (later_ms := self.after(key, due_ms + back_ms)) <= at_ms:
                due_ms = later_ms
        return due_ms

    first = after
    """A new shard waits for the next due time."""


Schedule = Every | Cron


def parse_schedule(job: str, every: object, cron: object, timezone: object) -> Schedule:
    """Return the schedule for these arguments of `Executor.job`, or raise why they are invalid."""
    if (every is None) == (cron is None):
        raise ValueError(f"job {job!r} needs either `every` or `cron`, and not both")
    if cron is not None:
        return _parse_cron(job, cron, _parse_zone(job, timezone))
    if timezone is not None:
        raise ValueError(f"job {job!r}: `timezone` applies only to `cron`, not to `every`")
    seconds = every.total_seconds() if isinstance(every, timedelta) else every
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"job {job!r}: `every` must be seconds or a timedelta, got {every!r}")
    if not _EVERY_MIN_S <= seconds <= _EVERY_MAX_S:
        raise ValueError(f"job {job!r}: `every` must be from 0.01 s to 366 days, got {every!r}")
    return Every(job, round(seconds * 1000))


def _parse_cron(job: str, expression: object, zone: tzinfo) -> Cron:
    if not isinstance(expression, str):
        raise TypeError(f"job {job!r}: `cron` must be text like '0 9 * * *', got {expression!r}")
    problem = f"job {job!r}: invalid cron expression {expression!r}"
    if len(fields := expression.upper().split()) != len(_STEPS_MAX):
        raise ValueError(f"{problem}: it needs five fields, like '0 9 * * *': {_CRON_FIELDS}")
    for field, most in zip(fields, _STEPS_MAX, strict=True):
        if any(int(step) > most for step in re.findall(r"/(\d+)", field)):
            raise ValueError(f"{problem}: the step of {field!r} cannot exceed {most}; use `every`")
    fields[-1] = re.sub(r"(?<!SUN)-SUN", "-7", fields[-1])  # cronsim reads SUN as 0
    try:
        return Cron(" ".join(fields), zone)
    except CronSimError as error:
        raise ValueError(
            f"{problem}: {str(error).lower()}. The fields are {_CRON_FIELDS}"
        ) from None


def _parse_zone(job: str, timezone: object) -> tzinfo:
    if timezone in (None, "UTC", UTC):
        return UTC
    if isinstance(timezone, ZoneInfo):
        return timezone
    if not isinstance(timezone, str):
        raise TypeError(f"job {job!r}: `timezone` must be a name or a ZoneInfo, got {timezone!r}")
    try:
        return ZoneInfo(timezone)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(
            f"job {job!r}: unknown time zone {timezone!r}; use a name like 'Europe/Paris', and"
            " install the `tzdata` package if the system has no time zones"
        ) from None
