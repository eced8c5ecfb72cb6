"""Confirms the ends of idle shards. The coordinator runs a shard again without that.

A report may end a shard although its response is lost, or its release is late. The shard then
admits requests again, because it would otherwise refuse them throughout an outage. Those may save
work that only a running shard does. So an end is confirmed only if the shard has not been used
between its report and its release. A crash or a lost lease confirms nothing.

A wake is computed from the shard's state, so with wakes the stop must also be clean. Without them
the stop changes nothing, and the confirmation waits for it only to share the release's request.

A program whose every stop is unclean would then restart each of its keys for ever. So only a key's
first unclean end on this executor starts it again at once. That run has read what was saved, and
its answer counts. If its code or its save has failed, the answer may still lack saved work, so the
key also wakes after a delay that doubles.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.executor.shards.events import ConfirmedEnd
from shard_coordinator.executor.shards.wakes import FinishWake, Wakes, WakeSource
from shard_coordinator.ownership.finishes import Finish
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.assignments")

_LOG_S: Final = 60.0
_STOP_WAIT_S: Final = 1.0
_RETRY_MIN_S: Final = 60.0
_DOUBLINGS_MAX: Final = 10  # about 17 hours
_UNCLEAN_KEYS_MAX: Final = 65_536  # a key that is forgotten starts once more


class _Answer(NamedTuple):
    wake_at: dict[WakeSource, float | None]
    """None if the source has not found the key's state."""
    used_ms: int


class IdleEnds:
    """The shards of one executor that were reported as idle, and have not stopped yet."""

    def __init__(
        self, wakes: Wakes, clock: Callable[[], float], confirm: Callable[[ConfirmedEnd], object]
    ) -> None:
        self.wakes: Final = wakes
        self.on_end: Callable[[Shard], object] = lambda _shard: None
        """Called before the stop of a shard that ends as idle."""
        self.unused: Final[dict[Shard, None]] = {}
        """The shards to report before their timeout; see `end_as_idle`."""
        self._clock: Final = clock
        self._confirm: Final = confirm
        self._reported_at: Final[dict[Shard, float]] = {}
        self._answers: Final[dict[Shard, _Answer]] = {}
        self._unclean_ends: Final[dict[str, int]] = {}  # how many in a row, by key
        self._unclean_log: Final = LogThrottle(_LOG_S)

    def note_report(self, shards: Iterable[Shard]) -> None:
        """Note that these closed shards are about to be reported."""
        self._reported_at.update(dict.fromkeys(shards, self._clock()))

    def note_finish(self, shard: Shard) -> FinishWake:
        """Note that a finished shard is about to be reported, and return what that asks for."""
        if (wake := self.wakes.at_finish(shard)) == "confirm":
            self.note_report([shard])
        return wake

    def withdraw_report(self, shard: Shard) -> None:
        """Never confirm the shard's last report: it was refused, or a job has run since."""
        self._reported_at.pop(shard, None)

    def note_release(self, shard: Shard) -> None:
        """Decide whether an ending shard was used since its report.

        Call this before its code learns of the stop, because a clean-up is no use.
        """
        if (reported_at := self._reported_at.pop(shard, None)) is None:
            return
        activity = shard.activity
        if not activity.close_if_no_work() or activity.blocks.awaits_retry:
            return
        if activity.asked_at < reported_at:
            wake_at = {source: self._wake_at(shard, source) for source in self.wakes.sources}
            self._answers[shard] = _Answer(wake_at, self.wakes.used_ms(shard))
            if not shard.is_finished:
                self.on_end(shard)
            if not wake_at:
                confirm = partial(self.note_stop, shard, is_clean=False, has_failed=False)
                asyncio.get_running_loop().call_later(_STOP_WAIT_S, confirm)

    def note_state_closing(self, shard: Shard) -> None:
        """Ask again, because the task's clean-up may have changed the state."""
        if (answer := self._answers.get(shard)) is not None:
            sources = [source for source in answer.wake_at if source.reads_state]
            answer.wake_at.update({source: self._wake_at(shard, source) for source in sources})

    def note_stop(self, shard: Shard, *, is_clean: bool, has_failed: bool) -> None:
        """Confirm the end of a shard that has stopped, if it is final."""
        self._reported_at.pop(shard, None)
        self.unused.pop(shard, None)
        if (answer := self._answers.pop(shard, None)) is None:
            return
        count = self._unclean_ends.pop(shard.key, 0)
        times = [at for at in answer.wake_at.values() if at is not None]
        wake_at = min(times, default=None)
        if shard.is_finished and self.wakes.at_finish(shard) == "cancel":
            self._confirm(ConfirmedEnd(shard.key, shard.epoch, math.inf))
        elif len(times) < len(answer.wake_at):
            is_missing = self.wakes.are_kept  # an older node would reject the field
            self._confirm(ConfirmedEnd(shard.key, shard.epoch, None, is_missing=is_missing))
        elif is_clean or wake_at is None:
            self._confirm(ConfirmedEnd(shard.key, shard.epoch, wake_at, answer.used_ms))
        elif not count or shard.last_stop_was_clean:
            self._note_unclean(shard, 1, "at once")
        else:
            if has_failed:
                delay_s = _RETRY_MIN_S * 2 ** min(count - 1, _DOUBLINGS_MAX)
                wake_at = min(wake_at, self._clock() + delay_s)
                self._note_unclean(shard, count + 1, f"within {delay_s:g} s")
            self._confirm(ConfirmedEnd(shard.key, shard.epoch, wake_at, answer.used_ms))

    def _note_unclean(self, shard: Shard, count: int, when: str) -> None:
        self._unclean_ends[shard.key] = count
        if len(self._unclean_ends) > _UNCLEAN_KEYS_MAX:
            del self._unclean_ends[next(iter(self._unclean_ends))]
        if self._unclean_log.allows(self._clock()):
            hint = f"its stop was not clean, so it runs again {when}"
            _log.warning("shard_cannot_sleep shard=%r hint=%s", shard.key, hint)

    def _wake_at(self, shard: Shard, source: WakeSource) -> float | None:
        activity = shard.activity
        was_found = activity.has_only_refused is False  # by a request that was in progress
        is_missing = (
            shard.is_finished and activity.finish.reason is Finish.MISSING and not was_found
        )
        in_s = None if is_missing else self.wakes.ask(shard, source)
        return None if in_s is None else in_s + self._clock()
