"""For the tests of the node's logging: builds log records, and formats them as the node does."""

import json
import logging
from typing import Any

from coordinator.logs.formatters import JsonFormatter, TextFormatter

COORDINATOR_LOGGER = "coordinator.leader"
LIBRARY_LOGGER = "aiohttp.server"
"""A logger of a third-party library, whose records the node formats too."""


def make_record(
    template: str, *args: Any, name: str = COORDINATOR_LOGGER, level: int = logging.INFO
) -> Any:
    return logging.LogRecord(
        name, level, pathname="file.py", lineno=1, msg=template, args=args, exc_info=None
    )


def as_json(record: logging.LogRecord) -> dict[str, Any]:
    line = JsonFormatter().format(record)
    assert "\n" not in line
    fields: dict[str, Any] = json.loads(line)
    return fields


def as_text(record: logging.LogRecord) -> str:
    """The text line without its time, level and logger name."""
    return TextFormatter().format(record).partition(f"{record.name} ")[2]
