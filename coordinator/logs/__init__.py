"""Logging to stderr: one line per event, rate-limited, with secrets removed.

Fields come from the message template, so a client's values cannot forge a field or a line.
"""

import logging
import os
import sys
from collections.abc import Callable, Mapping
from typing import Final

from coordinator.logs.context import REQUEST_ID, TRACE_ID, ContextFilter, no_context
from coordinator.logs.fields import Value
from coordinator.logs.formatters import JournalFormatter, JsonFormatter, TextFormatter
from coordinator.logs.rate_limit import LimitedLogger, LogRateLimiter
from shard_coordinator._support.log_writer import NonBlockingHandler

__all__ = [
    "RATE_LIMITER",
    "REQUEST_ID",
    "TRACE_ID",
    "LimitedLogger",
    "line_counts",
    "set_up_logs",
    "write_plain",
]

RATE_LIMITER: Final = LogRateLimiter()
"""The log rate limiter. There is one per process, so that its counts survive a reload."""


def set_up_logs(
    level: str, log_format: str, context: Callable[[], Mapping[str, Value]] = no_context
) -> None:
    """Configure all loggers, including those of libraries. `context` supplies extra fields."""
    handler = _current_handler() or NonBlockingHandler()  # a reload keeps the queued lines
    formatter = JsonFormatter() if log_format == "json" else TextFormatter()
    handler.setFormatter(JournalFormatter(formatter) if _is_stderr_the_journal() else formatter)
    handler.filters = [RATE_LIMITER, ContextFilter(context)]
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


def line_counts() -> dict[str, int]:
    """Return the lines by level, those over the rate limit, and those that stderr did not take."""
    handler = _current_handler()
    return {**RATE_LIMITER.lines, "dropped": 0 if handler is None else handler.dropped}


def write_plain(text: str) -> None:
    """Write unformatted text to stderr, after the lines that are already logged."""
    handler = _current_handler()
    if handler is None:
        sys.stderr.write(text)
    else:
        handler.writer.write(text)


def _current_handler() -> NonBlockingHandler | None:
    for handler in logging.getLogger().handlers:
        if isinstance(handler, NonBlockingHandler) and handler.writer.stream is sys.stderr:
            return handler
    return None


def _is_stderr_the_journal() -> bool:
    """Compare stderr with the stream that systemd names. A child may inherit only the variable."""
    try:
        stream = os.fstat(sys.stderr.fileno())
    except OSError, ValueError:  # closed, or replaced by an object without a descriptor
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"
