"""Text and JSON log formats."""

import logging
from collections.abc import Mapping
from datetime import UTC, datetime

import orjson

from coordinator.logs.context import context_of
from coordinator.logs.fields import Value, parse_record, quoted, without_secrets

TRACEBACK_CHARACTERS_MAX = 16_384
"""Length limit of a traceback. Longer ones, as from deep recursion, are cut in the middle."""

_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
_DEBUG_PRIORITY = 7


class TextFormatter(logging.Formatter):
    """Formats records as `12:00:00.123 INFO coordinator.leader event key=value`."""

    def format(self, record: logging.LogRecord) -> str:
        """Return one line, followed by the traceback if there is one."""
        at = datetime.fromtimestamp(record.created, UTC).strftime("%H:%M:%S.%f")[:-3]
        parsed = parse_record(record)
        context = {
            key: value for key, value in context_of(record).items() if key not in parsed.fields
        }
        # Text lines omit the node context, which is evident from the log they are in.
        extra = "".join(
            f" {key}={quoted(context[key])}" for key in ("request_id", "trace_id") if key in context
        )
        line = f"{at} {record.levelname} {record.name} {parsed.text}{extra}"
        if not record.exc_info:  # may be None or False
            return line
        # The prefix keeps an exception's text from passing for a log line.
        indented = (f"  | {row}" for row in _traceback(self, record).splitlines())
        return "\n".join([line, *indented])


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON."""

    def format(self, record: logging.LogRecord) -> str:
        """Write time, level, logger and event, then the fields, context and message."""
        parsed = parse_record(record)
        fields: dict[str, Value] = {
            "at": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": parsed.event,
        }
        for extra in (parsed.fields, context_of(record)):
            _add_missing(fields, extra)
        fields["message"] = parsed.text
        if record.exc_info:
            fields["traceback"] = _traceback(self, record)
        # Joined here because orjson writes no spaces, and operators search for `"level": "error"`.
        pairs = ", ".join(f"{_json(key)}: {_json(value)}" for key, value in fields.items())
        return f"{{{pairs}}}"


class JournalFormatter(logging.Formatter):
    """Puts the syslog priority before each line. journald removes it, and would assume `info`."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        """Prefix every line, because journald stores each line of a traceback on its own."""
        priority = next((n for level, n in _PRIORITIES if record.levelno >= level), _DEBUG_PRIORITY)
        return "\n".join(f"<{priority}>{line}" for line in self._inner.format(record).split("\n"))


def _json(value: Value) -> str:
    """Encode one value. NaN and infinity become null."""
    if type(value) is int:
        return str(value)  # orjson rejects more than 64 bits
    if isinstance(value, str):
        value = value.encode(errors="backslashreplace").decode()  # orjson rejects lone surrogates
    return orjson.dumps(value).decode()


def _add_missing(fields: dict[str, Value], extra: Mapping[str, Value]) -> None:
    """Add fields without overwriting existing ones."""
    for key, value in extra.items():
        fields.setdefault(key, value)


def _traceback(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    if not record.exc_info:
        return ""
    text = formatter.formatException(record.exc_info)
    if len(text) > TRACEBACK_CHARACTERS_MAX:
        half = TRACEBACK_CHARACTERS_MAX // 2
        text = f"{text[:half]}\n...\n{text[-half:]}"
    return without_secrets(text)
