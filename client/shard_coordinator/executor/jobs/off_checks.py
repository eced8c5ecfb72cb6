"""Asks a job's `every` or `cron` function whether the job has been turned off.

Without a new version of the key, the function's result can only pause the job and resume it. To
adopt each result would move the due times of a function that adds jitter. An error or a hang of the
function changes nothing, because it must not stop a job that has its schedule.

A run is skipped only if the function says "off" both before and after the run's due time. The later
result alone is not enough: a function that returns the next appointment returns None once the last
one is due. Nor is the earlier one, because the tenant may have resumed its job since. So the checks
come ahead of the due times, and a run waits for one only if the last result was "off".
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.attempts import Check
from shard_coordinator.executor.jobs.definitions import Job, PerShard
from shard_coordinator.executor.jobs.lookups import call_in_place_of
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.jobs")

_INTERVAL_MS: Final = 300_000  # limits the queries of a frequent job
_AHEAD_MS: Final = 300_000  # time for the checks of all shards that are due together
_TIMEOUT_S: Final = 5.0  # a check has a slot, and never overlaps a run of its job


class OffCheck:
    """The checks of one job of one shard, since its schedule was read."""

    __slots__ = ("_checked_ms", "_function", "_job", "_off_ms", "_off_since_ms", "is_calling")

    def __init__(self, job: Job, source: PerShard, now_ms: int) -> None:
        self._off_since_ms: int | None = None  # when the current series of "off" results began
        self._off_ms = 0  # when the latest of them was asked for
        self._job: Final = job
        self._function: Final = source.functions.get("every", source.functions.get("cron"))
        self._checked_ms = now_ms
        self.is_calling = False  # a thread can outlast its check

    def was_off_before(self, due_ms: int) -> bool:
        """Whether every result has been "off" since some time before this one."""
        return self._off_since_ms is not None and self._off_since_ms < due_ms

    def time_ahead_of(self, due_ms: int, now_ms: int) -> int | None:
        """Return when to check for a coming due time, unless the last check will do."""
        at_ms = max(due_ms - _AHEAD_MS, now_ms)
        return None if self._is_recent(at_ms) else at_ms

    def _is_recent(self, now_ms: int) -> bool:
        return abs(now_ms - self._checked_ms) < _INTERVAL_MS

    def holds_run_until(self, due_ms: int, following_ms: int, now_ms: int) -> int | None:
        """Return the time of the next check, if only that can tell whether to skip this run.

        A run need not wait if the following due time replaces it by then.
        """
        if self._off_ms >= due_ms:
            return None
        until_ms = (self._checked_ms if self._is_recent(now_ms) else now_ms) + _INTERVAL_MS
        return until_ms if until_ms < following_ms else None

    def due_call(self, now_ms: int) -> Job | None:
        """Return the call that checks, unless it is too early for another."""
        if self._is_recent(now_ms) or self.is_calling or self._function is None:
            return None
        call = call_in_place_of(self._job, self._function)
        return replace(call, call=self._noting_end(call.call), timeout_s=_TIMEOUT_S)

    def _noting_end(self, function: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object) -> object:
            self.is_calling = True
            try:
                return function(*arguments)
            finally:
                self.is_calling = False

        return call

    def take_result(self, check: Check, now_ms: int) -> None:
        """Follow the end of `due_call`."""
        self._checked_ms, value = check.began_ms, check.result
        if not check.has_succeeded:
            return
        if value is None or (isinstance(value, str) and not value.strip()):
            if self._off_since_ms is None:
                _log.info("job_turned_off job=%s shard=%r", self._job.name, check.shard.key)
            self._off_ms = check.began_ms
            self._off_since_ms = min(self._off_since_ms or now_ms, now_ms)
        else:
            self._off_since_ms = None

    def log_error(self, shard: Shard, error: BaseException) -> None:
        """Report a call that has failed."""
        text = redacted(error_text(error))
        _log.warning("job_check_failed job=%s shard=%r error=%r", self._job.name, shard.key, text)
