"""Logging to stderr: one line per event, rate-limited, with secrets removed."""

import logging
import sys
from collections.abc import Callable, Mapping
from typing import Final

from coordinator.logs.context import REQUEST_ID, TRACE_ID, ContextFilter, no_context
from coordinator.logs.fields import Value
from coordinator.logs.formatters import JsonFormatter, TextFormatter
from coordinator.logs.rate_limit import LimitedLogger, LogRateLimiter

__all__ = ["RATE_LIMITER", "REQUEST_ID", "TRACE_ID", "LimitedLogger", "set_up_logs"]

RATE_LIMITER: Final = LogRateLimiter()
"""The log rate limiter. There is one per process, so that its counts survive a reload."""


def set_up_logs(
    level: str, log_format: str, context: Callable[[], Mapping[str, Value]] = no_context
) -> None:
    """Configure all loggers, including those of libraries. `context` supplies extra fields."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    handler.addFilter(RATE_LIMITER)
    handler.addFilter(ContextFilter(context))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
