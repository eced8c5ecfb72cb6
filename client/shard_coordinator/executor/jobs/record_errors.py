"""The format of a record's `error`, which both operators and the shard's next owner read.

    OSError: refused
    OSError: refused (attempt 2 of 4)
    schedule: KeyError: 'acme'
    schedule: KeyError: 'acme' | last run: OSError: refused (attempt 2 of 4)

The next owner needs the number of attempts, or every deploy would grant a job its `retries` again.
It also needs to tell a schedule's error, which ends when the schedule is known, from a run's, which
ends when a run succeeds. Both are in the text, because the stored record has no other field.
"""

import re
from typing import Final

from msgspec.structs import replace

from shard_coordinator._support.user_code.redaction import TEXT_CHARS_MAX
from shard_coordinator.wire.protocol import JobProgress

_SCHEDULE: Final = "schedule: "
_LAST_RUN: Final = " | last run: "
_ATTEMPT: Final = re.compile(r" \(attempt (\d+) of (\d+)\)$")
_END_CHARS: Final = 60  # of a shortened text, which ends with its cause and its attempt


def is_failing(record: JobProgress) -> bool:
    """Return whether no run has succeeded since the error."""
    return record.error_ms > record.began_ms + record.duration_ms


def with_error(record: JobProgress, error: str, now_ms: int) -> JobProgress:
    """Return a failing record, even if the clock was set back since the last success."""
    error_ms = max(now_ms, record.began_ms + record.duration_ms + 1)
    return replace(record, error=_shortened(error, TEXT_CHARS_MAX), error_ms=error_ms)


def escaped(error: str) -> str:
    """Add a full stop if the user's own text ends like an attempt's number."""
    return f"{error}." if _ATTEMPT.search(error) else error


def with_attempt(error: str, attempt: int, retries: int) -> str:
    """Add the attempt's number to the error of a job whose retries are limited."""
    return f"{error} (attempt {attempt} of {retries + 1})"


def without_attempt(error: str) -> str:
    """Undo `with_attempt`."""
    return _ATTEMPT.sub("", error)


def failed_attempts(record: JobProgress) -> int:
    """Return how many attempts for the record's `next_ms` have failed."""
    match = _ATTEMPT.search(record.error)
    if match is None or not is_failing(record) or has_given_up(record):
        return 0
    return int(match[1])


def has_given_up(record: JobProgress) -> bool:
    """Return whether the last attempt has failed, and was the last for its due time."""
    match = _ATTEMPT.search(record.error)
    return match is not None and is_failing(record) and match[1] == match[2]


def has_schedule_error(record: JobProgress) -> bool:
    """Return whether the error is that of a schedule's function."""
    return record.error.startswith(_SCHEDULE)


def with_schedule_error(record: JobProgress, error: str, now_ms: int) -> JobProgress:
    """Add the error of a schedule's function. That of a failing run is kept."""
    record = without_schedule_error(record)
    error = _SCHEDULE + error.replace(_LAST_RUN, " ")
    if not is_failing(record):
        return with_error(record, error, now_ms)
    chars_max = (TEXT_CHARS_MAX - len(_LAST_RUN)) // 2
    both = _shortened(error, chars_max) + _LAST_RUN + _shortened(record.error, chars_max)
    return replace(record, error=both)


def without_schedule_error(record: JobProgress) -> JobProgress:
    """Undo `with_schedule_error`."""
    if not has_schedule_error(record):
        return record
    _, _, run_error = record.error.partition(_LAST_RUN)
    return replace(record, error=run_error, error_ms=record.error_ms if run_error else 0)


def _shortened(text: str, chars_max: int) -> str:
    if len(text) <= chars_max:
        return text
    end = f" ... {text[-_END_CHARS:]}"
    return text[: chars_max - len(end)] + end
