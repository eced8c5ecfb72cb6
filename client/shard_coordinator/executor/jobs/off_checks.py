"""Asks a job's `every` or `cron` function before a due run whether the job has been turned off.

Without a new version of the key, the function's result can only pause the job and resume it. To
adopt each result would move the due times of a function that adds jitter. An error or a hang of the
function changes nothing, because it must not stop a job that has its schedule.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from shard_coordinator._support.user_code.callbacks import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.definitions import Job, PerShard
from shard_coordinator.executor.jobs.lookups import call_in_place_of
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.jobs")

_INTERVAL_MS: Final = 300_000  # limits the queries of a frequent job
_TIMEOUT_S: Final = 5.0  # a run waits for the check


class OffCheck:
    """The checks of one job of one shard, since its schedule was read."""

    __slots__ = ("_checked_ms", "_function", "_is_calling", "_job", "is_off")

    def __init__(self, job: Job, source: PerShard, now_ms: int) -> None:
        self.is_off = False
        self._job: Final = job
        self._function: Final = source.functions.get("every", source.functions.get("cron"))
        self._checked_ms = now_ms
        self._is_calling = False  # a thread can outlast its check

    def due_call(self, now_ms: int) -> Job | None:
        """Return the call for which a run that is due must wait, if any."""
        is_recent = abs(now_ms - self._checked_ms) < _INTERVAL_MS
        if is_recent or self._is_calling or self._function is None:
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
            self.is_off = value is None or (isinstance(value, str) and not value.strip())

    def log_error(self, shard: Shard, error: BaseException) -> None:
        """Report a call that has failed."""
        text = redacted(error_text(error))
        _log.warning("job_check_failed job=%s shard=%r error=%r", self._job.name, shard.key, text)
