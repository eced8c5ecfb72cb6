"""Describes a `datetime` or a `time` with its zone and its fold, which MessagePack would lose.

The wall time and the offset always arrive. The zone does too if it is one of the standard library,
pytz, dateutil or Pydantic, and has the same rules at the reader. Any other zone, such as dateutil's
`tzlocal`, means nothing on another machine. It is not refused, because libraries such as botocore
put it into times whose users need only the instant.
"""

import contextlib
import importlib
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo


def needs_description(value: datetime | time) -> bool:
    """Whether MessagePack would change the value."""
    return bool(value.fold) or not (value.tzinfo is None or value.tzinfo is UTC)


def describe_time(value: datetime | time) -> list[object]:
    """Raises TypeError for a `time` whose zone has neither a known name nor an offset."""
    library, name = _name_of(value)
    if library == "offset" and value.utcoffset() is None:
        raise TypeError(f"its zone, a {type(value.tzinfo).__name__}, has no name or offset")
    return [isinstance(value, time), value.isoformat(), value.fold, library, name]


def _name_of(value: datetime | time) -> tuple[str, str | None]:
    zone: Any = value.tzinfo
    if isinstance(zone, ZoneInfo) and zone.key:
        return "zoneinfo", zone.key
    if zone is None:
        return "", None
    if isinstance(zone, timezone):  # without a name of its own, it makes one from its offset
        is_named = zone.tzname(None) != timezone(zone.utcoffset(None)).tzname(None)
        return "offset", zone.tzname(None) if is_named else None
    return _name_in_library(zone) or ("offset", value.tzname())


def _name_in_library(zone: Any) -> tuple[str, str | None] | None:
    library = type(zone).__module__.partition(".")[0]
    if library in ("pytz", "pydantic_core"):
        return library, getattr(zone, "zone", None)
    if (tz := sys.modules.get("dateutil.tz")) is None:
        return None
    if isinstance(zone, tz.tzutc | tz.tzoffset):
        return f"dateutil.{type(zone).__name__}", zone.tzname(None)
    if isinstance(zone, tz.tzfile):  # its arguments for pickling have the file's name
        return "dateutil.tzfile", zone.__reduce__()[1][1].rpartition("zoneinfo/")[2]
    return None


def rebuild_time(described: list[Any]) -> datetime | time:
    """Return the value of `describe_time`. Raises ValueError."""
    is_time, text, fold, library, name = described
    value = (time if is_time else datetime).fromisoformat(text)
    if fold:
        value = value.replace(fold=fold)
    offset = value.utcoffset()
    if not library or (library == "offset" and name is None):
        return value
    with contextlib.suppress(ImportError, LookupError, OSError, ValueError, OverflowError):
        for zone in _zones(value, library, name, offset):
            if (zoned := value.replace(tzinfo=zone)).utcoffset() == offset and zone is not None:
                return zoned
    if offset is None:
        raise ValueError(f"this machine does not know the time zone {name!r:.100}")
    return value


def _zones(value: datetime | time, library: str, name: Any, offset: Any) -> Iterator[tzinfo | None]:
    """Yield the zones that the sender may have had."""
    match library:
        case "zoneinfo":
            yield ZoneInfo(name)
        case "offset":
            yield timezone(offset, name)
        case "pydantic_core":
            yield importlib.import_module(library).TzInfo(offset.total_seconds())
        case "pytz" if name is None:
            yield importlib.import_module(library).FixedOffset(offset // timedelta(minutes=1))
        case "pytz":  # it has an object for each offset of a zone
            zone = importlib.import_module(library).timezone(name)
            if isinstance(value, datetime):
                yield value.astimezone(zone).tzinfo
                yield from (zone.localize(value.replace(tzinfo=None), dst).tzinfo for dst in (0, 1))
            yield zone
        case "dateutil.tzutc":
            yield importlib.import_module("dateutil.tz").tzutc()
        case "dateutil.tzoffset":
            yield importlib.import_module("dateutil.tz").tzoffset(name, offset)
        case "dateutil.tzfile" if not name.startswith("/") and ".." not in name:
            yield importlib.import_module("dateutil.tz").gettz(name)
