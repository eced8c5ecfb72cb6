"""The due times of a job, as pure functions. Times are Unix milliseconds.

They depend only on the schedule and the shard's key, so every owner computes the same ones.
"""

import functools
import hashlib
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from itertools import islice
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from cronsim import CronSim, CronSimError

MINUTE_MS: Final = 60_000
_EVERY_MIN_S: Final = 0.01
_EVERY_MAX_S: Final = 366 * 86_400
_STEPS_MAX: Final = (60, 24, 31, 12, 7)  # by field
_CRON_FIELDS: Final = "minute, hour, day of month, month and day of week"
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * SUN",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_SAMPLE_START: Final = datetime(2024, 1, 1, tzinfo=UTC)
_SEARCH_YEARS: Final = 50  # as in cronsim
_CACHED_MAX: Final = 8192  # shards share the results for equal schedules


class Every:
    """A fixed period, within which each shard has its own offset."""

    zone: Final[tzinfo] = UTC

    def __init__(self, job: str, period_ms: int) -> None:
        self.period_ms: Final = period_ms
        self._job: Final = job

    def __str__(self) -> str:
        return f"every {self.period_ms / 1000:.12g} s"

    def latest(self, key: str, at_ms: int) -> int:
        """Return the last due time up to `at_ms`."""
        digest = hashlib.sha256(f"{self._job}\n{key}".encode()).digest()
        return at_ms - (at_ms - int.from_bytes(digest[:6])) % self.period_ms

    def after(self, key: str, at_ms: int) -> int:
        """Return the first due time after `at_ms`."""
        return self.latest(key, at_ms) + self.period_ms

    def due_by(self, at_ms: int) -> int:
        """Return a time by which every key has a due time after `at_ms`."""
        return at_ms + self.period_ms

    first = latest
    """A new shard runs at once, for the period in which it arrives."""


class Cron:
    """A cron expression in a time zone. Its due times do not depend on the key."""

    def __init__(self, expression: str, zone: tzinfo) -> None:
        self.zone: Final = zone
        self._expression: Final = expression
        # A sample takes milliseconds, so shards that differ only in their time of day share one.
        fields = expression.split()
        fields[:2] = ["0" if field.isdigit() else field for field in fields[:2]]
        self.period_ms: Final = _mean_period_ms(" ".join(fields))
        # This raises if that time is invalid, or if daylight saving skips every match.
        self.after("", round(_SAMPLE_START.timestamp()) * 1000)

    def __str__(self) -> str:
        return f"{self._expression} {self.zone}"

    def after(self, _key: str, at_ms: int) -> int:
        """Return the first due time after `at_ms`."""
        return _match_after(self._expression, self.zone, at_ms // MINUTE_MS)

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

    def due_by(self, at_ms: int) -> int:
        """Return a time by which every key has a due time after `at_ms`."""
        return self.after("", at_ms)

    first = after
    """A new shard waits for the next due time."""


Schedule = Every | Cron


@functools.lru_cache(maxsize=_CACHED_MAX)
def _mean_period_ms(expression: str) -> int:
    sample = list(islice(CronSim(expression, _SAMPLE_START), 101))
    if len(sample) < 2:
        raise CronSimError("It matches no date")
    return (sample[-1] - sample[0]) // timedelta(milliseconds=len(sample) - 1)


@functools.lru_cache(maxsize=_CACHED_MAX)
def _match_after(expression: str, zone: tzinfo, minute: int) -> int:
    start = datetime.fromtimestamp(minute * 60, zone)
    has_fixed_times = not any(field.startswith("*") for field in expression.split()[:2])
    matches = CronSim(expression, start) if has_fixed_times else _clock_matches(expression, start)
    for match in matches:
        # In an hour that occurs twice, the first match may be one that has passed.
        if (at_ms := round(match.timestamp()) * 1000) > minute * MINUTE_MS:
            return at_ms
    raise CronSimError("It matches no date")


def _clock_matches(expression: str, start: datetime) -> Iterator[datetime]:
    """Yield in order the moments at which the zone's clock matches. Some may precede `start`.

    As in Debian's cron, a minute or hour that begins with `*` follows the clock: it skips a time
    that daylight saving skips, and repeats one that occurs twice. cronsim does that in steps of a
    full hour, and never returns where clocks change at 3:45. It therefore gets no zone here.
    """
    set_back_s = start.replace(fold=1).timestamp() - start.timestamp()
    repeats: list[datetime] = []
    for time in CronSim(expression, start.replace(tzinfo=None) - timedelta(seconds=set_back_s)):
        if time.year > start.year + _SEARCH_YEARS:
            return
        first, second = (time.replace(tzinfo=start.tzinfo, fold=fold) for fold in (0, 1))
        while repeats and repeats[0].timestamp() < first.timestamp():
            yield repeats.pop(0)
        is_skipped = second.timestamp() < first.timestamp()
        if not is_skipped:
            yield first
        if second.timestamp() > first.timestamp():
            repeats.append(second)


def parse_schedule(job: str, every: object, cron: object, timezone: object) -> Schedule:
    """Return the schedule for these arguments of `Executor.job`, or raise why they are invalid."""
    if (every is None) == (cron is None):
        raise ValueError(f"job {job!r} needs either `every` or `cron`, and not both")
    if cron is not None:
        return _parse_cron(job, cron, _parse_zone(job, timezone))
    if timezone is not None:
        raise ValueError(f"job {job!r}: `timezone` applies only to `cron`, not to `every`")
    seconds = every.total_seconds() if isinstance(every, timedelta) else every
    if isinstance(seconds, Decimal):  # from a NUMERIC column
        seconds = float(seconds)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"job {job!r}: `every` must be seconds or a timedelta, got {every!r}")
    if not _EVERY_MIN_S <= seconds <= _EVERY_MAX_S:
        raise ValueError(f"job {job!r}: `every` must be from 0.01 s to 366 days, got {every!r}")
    return Every(job, round(seconds * 1000))


def _parse_cron(job: str, expression: object, zone: tzinfo) -> Cron:
    if not isinstance(expression, str):
        raise TypeError(f"job {job!r}: `cron` must be text like '0 9 * * *', got {expression!r}")
    problem = f"job {job!r}: invalid cron expression {expression!r}"
    if (nickname := expression.strip().lower()).startswith("@"):
        if nickname not in _NICKNAMES:
            raise ValueError(f"{problem}: use five fields, or one of {', '.join(_NICKNAMES)}")
        expression = _NICKNAMES[nickname]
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
    if isinstance(timezone, tzinfo):  # pytz's own zones give wrong offsets in date arithmetic
        timezone = getattr(timezone, "zone", None) or timezone
    if not isinstance(timezone, str):
        raise TypeError(f"job {job!r}: `timezone` must be a name or a ZoneInfo, got {timezone!r}")
    with suppress(ZoneInfoNotFoundError, ValueError, OSError):
        return ZoneInfo(timezone)
    if (name := _zone_names().get(timezone.lower())) is None:
        raise ValueError(
            f"job {job!r}: unknown time zone {timezone!r}; use a name like 'Europe/Paris'"
        )
    return ZoneInfo(name)


@functools.cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}
