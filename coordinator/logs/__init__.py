"""Logging to stderr: one line per event, rate-limited, with secrets removed."""

import logging
import os
import sys
from collections.abc import Callable, Mapping
from typing import Final

from coordinator.logs.context import REQUEST_ID, TRACE_ID, ContextFilter, no_context
from coordinator.logs.fields import Value
from coordinator.logs.formatters import JournalFormatter, JsonFormatter, TextFormatter
from coordinator.logs.rate_limit import LimitedLogger, LogRateLimiter

__all__ = ["RATE_LIMITER", "REQUEST_ID", "TRACE_ID", "LimitedLogger", "set_up_logs"]

RATE_LIMITER: Final = LogRateLimiter()
"""The log rate limiter. There is one per process, so that its counts survive a reload."""


def set_up_logs(
    level: str, log_format: str, context: Callable[[], Mapping[str, Value]] = no_context
) -> None:
    """Configure all loggers, including those of libraries. `context` supplies extra fields."""
    handler = logging.StreamHandler(sys.stderr)
    formatter = JsonFormatter() if log_format == "json" else TextFormatter()
    handler.setFormatter(JournalFormatter(formatter) if _is_stderr_the_journal() else formatter)
    handler.addFilter(RATE_LIMITER)
    handler.addFilter(ContextFilter(context))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


def _is_stderr_the_journal() -> bool:
    """Compare stderr with the stream that systemd names. A child may inherit only the variable."""
    try:
        stream = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError):  # closed, or replaced by an object without a descriptor
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"
