"""Parses durations, booleans, choices and paths as people write them.

The node's settings, its API and `shardctl` share these rules.
"""

import math
import os
import re
from typing import Final

_UNITS_S: Final = {
    "ns": 1e-9,
    **dict.fromkeys(("us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"), 1e-6),
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
}
_DURATION_PART: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+)\s*([^\W\d]+)\s*")
_BOOLEANS: Final = {
    # Spreadsheets write the last three of each row in German, French and Spanish.
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1", "wahr", "vrai", "verdadero"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0", "falsch", "faux", "falso"), False),
}


def parse_duration(text: str) -> float | None:
    """Return the seconds in `90`, `20s` or `1h30m`, or None if the text is not a duration."""
    text = text.strip().lower()
    try:
        seconds = float(text)
    except ValueError:
        parts = _DURATION_PART.findall(text)
        if not parts or _DURATION_PART.sub("", text) or any(u not in _UNITS_S for _, u in parts):
            return None
        seconds = sum(float(number) * _UNITS_S[unit] for number, unit in parts)
    return seconds if math.isfinite(seconds) else None


def is_duration_field(name: str) -> bool:
    """Whether a setting is in seconds, as opposed to a rate per second."""
    return name.endswith("_s") and not name.endswith("_per_s")


def parse_boolean(text: str) -> bool | None:
    """Return the value of `True`, `yes`, `on`, `1` or their opposites, and otherwise None."""
    return _BOOLEANS.get(text.strip().lower())


def normalize_choice(text: str) -> str:
    """Return the API's spelling of a choice: `Dry-Run` becomes `dry_run`."""
    choice = text.strip().lower().replace("-", "_")
    return "warning" if choice == "warn" else choice


def expand_home(path: str | os.PathLike[str]) -> str:
    """Expand a leading `~`, unless the path exists as written.

    Release 0.1.0 created journals and locks in a folder named `~`, and they must stay in use.
    """
    # Unlike `Path.expanduser`, this keeps an empty path and never raises.
    return os.fspath(path) if os.path.lexists(path) else os.path.expanduser(path)  # noqa: PTH111
