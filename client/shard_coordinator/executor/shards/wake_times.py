"""Reads an answer of `wake_in` as seconds from now.

A number above 28 years is either a Unix time or a constant for "never", such as 1e9. It gets the
earliest of its readings, because a key that wakes early is only asked again. To refuse such numbers
would keep the keys of the second kind awake.
"""

import math
from datetime import datetime, timedelta
from decimal import Decimal
from numbers import Real
from typing import Final

SLEEP_MAX_S: Final = 900_000_000.0  # nodes accept little more; the key is then asked again
_OVERDUE_MAX_S: Final = 365 * 86_400.0  # an earlier Unix time is a constant
_NUMBERS: Final = (Real, Decimal)
_UNITS_PER_S: Final = (1, 1e3, 1e6, 1e9)


def seconds_until(answer: object, unix_s: float) -> float:
    """Return 0 to `SLEEP_MAX_S`, or infinity for never. Raises TypeError or ValueError."""
    if answer is None or answer == math.inf:
        return math.inf
    if isinstance(answer, datetime):
        if answer.utcoffset() is None:  # it may be local or UTC, and a wrong guess is hours late
            raise ValueError(f"a datetime from wake_in needs a time zone, got {answer!r}")
        in_s = answer.timestamp() - unix_s
    elif isinstance(answer, timedelta):
        in_s = answer.total_seconds()
    elif not isinstance(answer, bool) and isinstance(answer, _NUMBERS) and not math.isnan(answer):
        in_s = _earliest_reading(float(answer), unix_s)
    else:
        kinds = "seconds from now, a timedelta, a datetime or None"
        raise TypeError(f"wake_in must return {kinds}, got {answer!r}")
    return min(max(0.0, in_s), SLEEP_MAX_S)


def _earliest_reading(number: float, unix_s: float) -> float:
    if number < SLEEP_MAX_S:
        return number
    readings = (number / per_s - unix_s for per_s in _UNITS_PER_S)
    return min((one for one in readings if one > -_OVERDUE_MAX_S), default=number)
