"""Writes and reads the errors in jobs' records. Both the recorder and the tests run this.

The text tells the shard's next owner how many attempts have failed, so it is a stored format.
"""

import msgspec

from shard_coordinator.executor.jobs import record_errors
from shard_coordinator.wire.protocol import JobProgress


def written_records():
    """Return a record for each form of error, by name."""
    healthy = JobProgress(key="acme", job="sync", due_ms=1000, next_ms=2000, began_ms=1000)

    def failed(error):
        return record_errors.with_error(healthy, error, 3000)

    retrying = failed(record_errors.with_attempt("OSError: refused", 2, 3))
    records = {
        "unlimited": failed("OSError: refused"),
        "retrying": retrying,
        "given_up": failed(record_errors.with_attempt("OSError: refused", 4, 3)),
        "recovered": msgspec.structs.replace(retrying, began_ms=4000),
        "shortened": failed(record_errors.with_attempt("OSError: " + "ü" * 500, 11, 20)),
        "users_text": failed(record_errors.escaped("OSError: refused (attempt 3 of 3)")),
        "schedule": record_errors.with_schedule_error(healthy, "KeyError: 'acme'", 4000),
        "schedule_and_run": record_errors.with_schedule_error(retrying, "KeyError: 'acme'", 4000),
    }
    return msgspec.to_builtins(records)


def meaning_of(fields):
    """Return what a shard's next owner reads from a record."""
    record = msgspec.convert(fields, JobProgress)
    return {
        "is_failing": record_errors.is_failing(record),
        "failed_attempts": record_errors.failed_attempts(record),
        "has_given_up": record_errors.has_given_up(record),
        "has_schedule_error": record_errors.has_schedule_error(record),
        "run_error": record_errors.without_schedule_error(record).error,
    }
