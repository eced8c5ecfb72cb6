"""Parses path variables and query parameters. Invalid values raise `ApiError`."""

import re
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final
from urllib.parse import unquote_to_bytes

from coordinator.api.http.problems import invalid
from coordinator.config.settings import NAMESPACE_NAME
from coordinator.core.model.shard import KEY_BYTES_MAX, key_error
from shard_coordinator._support.parsing.values import parse_duration

EXECUTOR_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")
"""Executor and host names. Excludes characters that could break a log line or a header."""

IDEMPOTENCY_KEY: Final = re.compile(r"[\x20-\x7e]{1,128}")
"""A valid idempotency key. Its length is limited because every node stores the last 10,000 keys."""

WAIT_MAX_S: Final = 300.0
"""The longest long poll. Proxies and NATs drop connections that are idle for longer."""

DURATION_LENGTH_MAX: Final = 64
"""The most characters in a duration. The time to parse one can grow with the square of its size."""

INSTANT_PATTERN: Final = (
    r"([1-9][0-9]{3})-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])"
    r"T([01][0-9]|2[0-3]):([0-5][0-9]):([0-5][0-9])(\.[0-9]{1,9})?Z"
)
"""RFC 3339 in UTC, the format of all times in responses."""

_INSTANT: Final = re.compile(INSTANT_PATTERN)
_BROKEN_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")


def namespace_name(text: str) -> str:
    """Validate a namespace name."""
    if not NAMESPACE_NAME.fullmatch(text):
        raise invalid("namespace", f"{text[:200]!r} does not match {NAMESPACE_NAME.pattern}")
    return text


def executor_id(text: str, path: str = "executor") -> str:
    """Validate an executor or host name."""
    if not EXECUTOR_ID.fullmatch(text):
        raise invalid(path, f"{text[:200]!r} does not match {EXECUTOR_ID.pattern}")
    return text


def shard_key(text: str, path: str = "key") -> str:
    """Validate a shard key."""
    error = key_error(text)
    if error:
        raise invalid(path, error)
    return text


def check_keys(field: str, keys: Collection[str]) -> None:
    """Raise an error that names the first invalid shard key, if any.

    ASCII keys are checked in bulk. Checking each one would cost as much as decoding the body.
    """
    joined = "".join(keys)
    is_plain = joined.isascii() and joined.isprintable() and "" not in keys
    if is_plain and max(map(len, keys), default=0) <= KEY_BYTES_MAX:
        return
    for key in keys:
        error = key_error(key)
        if error:
            raise invalid(field, f"the key {key[:64]!r} {error}")


def raw_segment(raw_path: str, position: int) -> str:
    """Percent-decode a path segment strictly, so that a malformed key cannot alias a valid one."""
    segment = raw_path.split("/", position + 2)[position + 1]
    if "%" not in segment:
        return segment
    if _BROKEN_ESCAPE.search(segment):
        raise invalid("key", "has invalid percent-encoding; write a literal % as %25")
    try:
        return unquote_to_bytes(segment).decode("utf-8")
    except UnicodeError:
        raise invalid("key", "is not UTF-8") from None


def idempotency_key(headers: Mapping[str, str]) -> str | None:
    """Return the `Idempotency-Key` header, if present."""
    key = headers.get("Idempotency-Key")
    if key is not None and not IDEMPOTENCY_KEY.fullmatch(key):
        raise invalid("Idempotency-Key", "must be 1 to 128 printable ASCII characters")
    return key


@lru_cache(maxsize=64)
def parse_seconds(text: str) -> float | None:
    """Return the seconds in a duration, spelled as in settings. None if invalid or negative."""
    seconds = parse_duration(text) if len(text) <= DURATION_LENGTH_MAX else None
    return None if seconds is None or seconds < 0.0 else seconds


def duration_error(text: str) -> str:
    """Return the message for a text that `parse_seconds` rejects."""
    return f"{text[:40]!r} is not a duration, such as 30s, 500ms or 1m30s"


def duration_s(text: str, path: str, *, upper_s: float) -> float:
    """Parse a duration such as `30`, `500ms` or `1m30s` into seconds, up to `upper_s`."""
    seconds = parse_seconds(text)
    if seconds is None:
        raise invalid(path, duration_error(text))
    if seconds > upper_s:
        raise invalid(path, f"must be at most {upper_s:g} s")
    return seconds


def wait_s(query: Mapping[str, str]) -> float:
    """Return the `wait` parameter in seconds, or 0 if absent."""
    text = query.get("wait")
    return duration_s(text, "wait", upper_s=WAIT_MAX_S) if text else 0.0


def instant_ms(text: str, path: str) -> int:
    """Parse an RFC 3339 UTC time into Unix milliseconds.

    Everything that matches the documented pattern is accepted: February 30 rolls over into March.
    """
    match = _INSTANT.fullmatch(text)
    if match is None:
        raise invalid(path, f"{text[:40]!r} is not a UTC time such as 2026-11-30T12:00:00Z")
    year, month, day, hour, minute, second = map(int, match.groups()[:6])
    instant = datetime(year, month, 1, hour, minute, second, tzinfo=UTC) + timedelta(days=day - 1)
    return round(instant.timestamp() * 1000) + int(float(f"0{match[7] or '.0'}") * 1000)


def optional_instant_ms(query: Mapping[str, str], name: str) -> int | None:
    """Return a time parameter in Unix milliseconds, if present."""
    text = query.get(name)
    return None if text is None else instant_ms(text, name)


def boolean(query: Mapping[str, str], name: str, *, default: bool = False) -> bool:
    """Return a parameter that must be `true` or `false`."""
    text = query.get(name)
    if text is None:
        return default
    if text not in {"true", "false"}:
        raise invalid(name, f"{text[:40]!r} is neither true nor false")
    return text == "true"


def choice(query: Mapping[str, str], name: str, choices: tuple[str, ...]) -> str | None:
    """Return a parameter that must be one of `choices`, if present."""
    text = query.get(name)
    if text is not None and text not in choices:
        raise invalid(name, f"{text[:40]!r} is not one of {', '.join(choices)}")
    return text
