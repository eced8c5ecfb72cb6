"""Asks a job's `every` or `cron` function before a due run whether the job has been turned off.

Without a new version of the key, the function's result can only pause the job and resume it. To
adopt each result would move the due times of a function that adds jitter. An error or a hang of the
function changes nothing, because it must not stop a job that has its schedule.

A result from before a due time does not show that the job is still off. To skip that run would cost
a tenant that has resumed its daily report. The run therefore stays owed until the next check.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.definitions import Job, PerShard
from shard_coordinator.executor.jobs.lookups import call_in_place_of
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.jobs")

_INTERVAL_MS: Final = 300_000  # limits the queries of a frequent job
_TIMEOUT_S: Final = 5.0  # a run waits for the check
_STALL_MS: Final = 1_000
_STALLS_MAX: Final = 3  # in a row; fewer may be the fault of single shards


class OffCheck:
    """The checks of one job of one shard, since its schedule was read."""

    __slots__ = ("_checked_ms", "_function", "_is_calling", "_job", "_off_ms")

    def __init__(self, job: Job, source: PerShard, now_ms: int) -> None:
        self._off_ms: int | None = None  # when the latest result came, if that was "off"
        self._job: Final = job
        self._function: Final = source.functions.get("every", source.functions.get("cron"))
        self._checked_ms = now_ms
        self._is_calling = False  # a thread can outlast its check

    @property
    def is_off(self) -> bool:
        """Whether the latest result has turned the job off."""
        return self._off_ms is not None

    def _is_recent(self, now_ms: int) -> bool:
        return abs(now_ms - self._checked_ms) < _INTERVAL_MS

    def holds_run_until(self, due_ms: int, following_ms: int, now_ms: int) -> int | None:
        """Return the time of the next check, if only that can tell whether to skip this run.

        A run need not wait if the following due time replaces it by then.
        """
        if self._off_ms is None or self._off_ms >= due_ms:
            return None
        until_ms = (self._checked_ms if self._is_recent(now_ms) else now_ms) + _INTERVAL_MS
        return until_ms if until_ms < following_ms else None

    def due_call(self, now_ms: int) -> Job | None:
        """Return the call for which a run that is due must wait, if any."""
        if self._is_recent(now_ms) or self._is_calling or self._function is None:
            return None
        call = call_in_place_of(self._job, self._function)
        return replace(call, call=self._noting_end(call.call), timeout_s=_TIMEOUT_S)

    def _noting_end(self, function: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object) -> object:
            self._is_calling = True
            try:
                return function(*arguments)
            finally:
                self._is_calling = False

        return call

    def take_result(self, value: object, now_ms: int, *, has_succeeded: bool) -> None:
        """Follow the end of `due_call`."""
        self._checked_ms = now_ms
        if has_succeeded:
            is_off = value is None or (isinstance(value, str) and not value.strip())
            self._off_ms = now_ms if is_off else None

    def log_error(self, shard: Shard, error: BaseException) -> None:
        """Report a call that has failed."""
        text = redacted(error_text(error))
        _log.warning("job_check_failed job=%s shard=%r error=%r", self._job.name, shard.key, text)


class StalledChecks:
    """The latest checks of one job, over all shards, that have failed slowly.

    Each check takes a slot. While the database of the settings hangs, a burst of runs would wait
    for one timeout after another, and learn nothing. Runs that are already late then go unchecked.
    The others still check, and so notice the end of the outage.
    """

    def __init__(self) -> None:
        self._count = 0
        self._last_ms = 0

    def add(self, duration_ms: int, now_ms: int, *, has_succeeded: bool) -> None:
        """Follow the end of a check."""
        is_stall = not has_succeeded and duration_ms >= _STALL_MS
        self._count, self._last_ms = self._count + 1 if is_stall else 0, now_ms

    def excuses(self, ready_ms: int, now_ms: int) -> bool:
        """Whether a run that has waited since `ready_ms` begins without a check."""
        is_outage = self._count >= _STALLS_MAX and abs(now_ms - self._last_ms) < _INTERVAL_MS
        return is_outage and now_ms - ready_ms >= _STALL_MS
