"""Limits how often each event is logged, so that a repeating one cannot fill the disk.

Events are identified by their template, regardless of field values. The first line of the next
window reports how many were dropped, as `left_out=N`.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

WINDOW_S: Final = 10.0
LINES_MAX: Final = 100
"""The most lines per event and window. At this rate, one event writes about 100 MB per day."""

TEMPLATES_MAX: Final = 1024
"""Templates tracked at once; the oldest are evicted. Only libraries' free text reaches this."""

COUNTED: Final = ("debug", "info", "warning", "error", "critical", "left_out")
"""Counters that start at zero, so that Prometheus sees their first increase."""


@dataclass(slots=True)
class _Window:
    """The counts of one event in its latest window."""

    ends_at: float
    written: int = 0
    left_out: int = 0


class LogRateLimiter(logging.Filter):
    """Drops records above the per-event limit, and counts lines for metrics."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._monotonic = monotonic
        self._windows: dict[tuple[str, int, str], _Window] = {}
        self.lines: Counter[str] = Counter(dict.fromkeys(COUNTED, 0))
        """Lines written by level, and lines dropped under `left_out`."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the record is within its limit."""
        now = self._monotonic()
        key = _key(record.name, record.levelno, record.msg)
        window = self._windows.get(key)
        if window is None or window.ends_at <= now:
            left_out = 0 if window is None else window.left_out
            window = self._start_window(key, now)
            if left_out:
                _append_dropped_count(record, left_out)
        if self._drops(window):
            return False
        window.written += 1
        self.lines[record.levelname.lower()] += 1
        return True

    def drops_early(self, logger: str, level: int, template: object) -> bool:
        """Whether an event is over its limit. If so, it is counted and must not be logged."""
        window = self._windows.get(_key(logger, level, template))
        return window is not None and window.ends_at > self._monotonic() and self._drops(window)

    def _drops(self, window: _Window) -> bool:
        if window.written < LINES_MAX:
            return False
        window.left_out += 1
        self.lines["left_out"] += 1
        return True

    def _start_window(self, key: tuple[str, int, str], now: float) -> _Window:
        self._windows.pop(key, None)
        while len(self._windows) >= TEMPLATES_MAX:
            del self._windows[next(iter(self._windows))]
        window = self._windows[key] = _Window(now + WINDOW_S)
        return window


class LimitedLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger for frequent events, which builds no record that the limiter would drop."""

    def __init__(self, name: str, limiter: LogRateLimiter) -> None:
        super().__init__(logging.getLogger(name))
        self._limiter = limiter

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Log the event unless it is over its limit."""
        logger = self.logger
        if logger.isEnabledFor(level) and not self._limiter.drops_early(logger.name, level, msg):
            logger.log(level, msg, *args, **kwargs)


def _key(logger: str, level: int, template: object) -> tuple[str, int, str]:
    return logger, level, str(template)[:200]


def _append_dropped_count(record: logging.LogRecord, left_out: int) -> None:
    """Add the number of lines dropped in the previous window to the record."""
    if record.args and not isinstance(record.args, tuple):
        return  # named arguments, used only by libraries
    template = str(record.msg) if record.args else str(record.msg).replace("%", "%%")
    record.msg = f"{template} left_out=%d"
    record.args = (*(record.args or ()), left_out)
