"""Click parameter types for durations and timestamps."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import click

from shard_coordinator._support.parsing.values import (
    parse_duration,
)

_CLOCK: Final = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?")


class Duration(click.ParamType):  # type: ignore[type-arg]  # not generic before click 8.4
    """A duration such as `90`, `90s`, `5m`, `1h30m` or `1d`."""

    name = "duration"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        """Return a positive number of seconds."""
        if isinstance(value, int | float):
            return float(value)
        seconds = parse_duration(str(value))
        if seconds is None or seconds <= 0.0:
            self.fail(f"{value!r} is not a positive duration such as 90s, 5m or 2h", param, ctx)
        return seconds


class Timestamp(click.ParamType):  # type: ignore[type-arg]  # not generic before click 8.4
    """A time: `03:10` (its latest occurrence), `10m` (ago) or ISO 8601. Local by default."""

    name = "time"

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return the time in RFC 3339 format, in UTC."""
        parsed = parse_time(str(value).strip(), datetime.now())  # noqa: DTZ005 - see parse_time
        if parsed is None:
            self.fail(
                f"{value!r} is not a time such as 03:10, 2026-11-30T03:10 or 10m (ago)", param, ctx
            )
        return parsed


def parse_time(text: str, now: datetime) -> str | None:
    """Convert text to an RFC 3339 time in UTC, or return None if it is invalid.

    A naive `now` selects the system time zone, including its daylight saving rules.
    """
    ago = parse_duration(text)
    clock = _CLOCK.fullmatch(text)
    try:
        if ago is not None and text[-1].isalpha():
            at = now.astimezone(UTC) - timedelta(seconds=ago)
        elif clock is not None:
            hour, minute, second = (int(part or 0) for part in clock.groups())
            at = now.replace(hour=hour, minute=minute, second=second, microsecond=0)
            if at > now:
                at -= timedelta(days=1)
        else:
            at = datetime.fromisoformat(text)
            if at.tzinfo is None:
                at = at.replace(tzinfo=now.tzinfo)
        return f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
    except ValueError, OverflowError:
        return None


DURATION: Final = Duration()
TIMESTAMP: Final = Timestamp()
