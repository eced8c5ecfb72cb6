"""Restarts a shard's task or generator when it ends too early, and counts those failures.

The executor never gives up by itself. Only the leader can tell one broken shard from a database
that fails them all, so it decides whether a shard moves.
"""

import asyncio
import heapq
import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from shard_coordinator._support.callbacks import error_text
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.errors import FencedOut
from shard_coordinator.executor.local_shard import ERROR_TEXT_MAX
from shard_coordinator.protocol import Failures
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.bodies")

FIRST_DELAY_S: Final = 0.5  # each further delay is twice as long
DELAY_MAX_S: Final = 30.0
RECOVERED_S: Final = 120.0  # a run of this length ends a series of failures
_ERRORS_MAX: Final = 64  # error texts per heartbeat
_POLL_S: Final = 0.25  # for a shard that was about to stop, and may stay after all


@dataclass(slots=True)
class _Series:
    """The failures of one shard since it last ran for `RECOVERED_S`."""

    first_at: float
    count: int = 0
    last_at: float = 0.0
    ran_s: float = 0.0
    error: str = ""
    fence_epoch: int = 0
    restarted_at: float | None = None  # None until the next run has started

    def running_s(self, now: float) -> float:
        return 0.0 if self.restarted_at is None else now - self.restarted_at


class FailureLog:
    """The recent failures of one executor's shards."""

    def __init__(
        self, clock: Callable[[], float] = lease_now_s, rng: random.Random | None = None
    ) -> None:
        self.clock: Final = clock
        self.is_in_use = False  # the shards run a task or a generator, whose failures are seen
        self._rng: Final = rng or random.Random()
        self._series: Final[dict[Shard, _Series]] = {}

    def record(self, shard: Shard, error: BaseException, ran_s: float) -> tuple[int, float]:
        """Record a failure. Return its number in the series, and the delay before the restart."""
        now, series = self.clock(), self._series.get(shard)
        if series is None or series.running_s(now) >= RECOVERED_S:
            series = self._series[shard] = _Series(now)
        series.count += 1
        series.last_at, series.ran_s, series.restarted_at = now, ran_s, None
        series.error, series.fence_epoch = error_text(error)[:ERROR_TEXT_MAX], fence_epoch(error)
        limit_s = min(DELAY_MAX_S, FIRST_DELAY_S * 2.0 ** min(series.count - 1, 16))
        return series.count, self._rng.uniform(limit_s / 2, limit_s)

    def record_restart(self, shard: Shard) -> None:
        """Record that the shard runs again."""
        if (series := self._series.get(shard)) is not None and series.restarted_at is None:
            series.restarted_at = self.clock()

    def forget(self, shard: Shard) -> None:
        """End the shard's series."""
        self._series.pop(shard, None)

    def last_error(self, shard: Shard) -> tuple[str, int] | None:
        """Return the text and the fence's epoch of the shard's last failure, if it has a series."""
        series = self._series.get(shard)
        return None if series is None else (series.error, series.fence_epoch)

    def report(self, now: float) -> dict[str, Failures]:
        """Return the series by key, for a heartbeat."""
        for shard, series in list(self._series.items()):
            if series.running_s(now) >= RECOVERED_S:
                self.forget(shard)
        latest = set(heapq.nlargest(_ERRORS_MAX, self._series, lambda s: self._series[s].last_at))
        return {
            shard.key: Failures(
                count=series.count,
                for_s=round(max(0.0, now - series.first_at), 1),
                ran_s=round(max(0.0, series.ran_s), 1),
                running_s=round(max(0.0, series.running_s(now)), 1),
                error=series.error if shard in latest else "",
                fence_epoch=series.fence_epoch,
            )
            for shard, series in self._series.items()
        }


def fence_epoch(error: BaseException | None) -> int:
    """Return the highest epoch of a store that caused the error by `FencedOut`, or else 0."""
    highest, seen, unseen = 0, set(), [] if error is None else [error]
    while unseen:
        if id(error := unseen.pop()) in seen:
            continue
        seen.add(id(error))
        if isinstance(error, FencedOut):
            highest = max(highest, error.highest)
        if isinstance(error, BaseExceptionGroup):
            unseen += error.exceptions
        if (cause := error.__cause__ or error.__context__) is not None:
            unseen.append(cause)
    return highest


def should_run(shard: Shard) -> bool:
    """Whether the shard is owned, and no stop is near."""
    activity = shard.activity
    return shard.may_act() and not (activity.is_wanted or activity.is_stopping)


class Run(Protocol):
    """One call of a shard's task or generator function."""

    @property
    def task(self) -> asyncio.Task[None]:
        """Ends when the call has ended."""

    async def start(self) -> None:
        """Return once the shard runs. If this raises, the run has ended."""

    async def stop(self) -> None:
        """End the run and wait for it. Raises an error that may have cost state."""

    def failure(self) -> BaseException | None:
        """Return why a run ended before `stop`, or None if it was right to end."""

    def abandon(self) -> bool:
        """End the run without a stop if possible. Return whether `task` is about to end."""


class Supervisor:
    """Keeps one run of a shard going, from the shard's start to its stop."""

    def __init__(
        self,
        shard: Shard,
        new_run: Callable[[], Run],
        failures: FailureLog,
        *,
        may_lose_state: bool,
    ) -> None:
        """With `may_lose_state`, the first failure of a series also counts as a failed stop."""
        self._shard: Final = shard
        self._new_run: Final = new_run
        self._failures: Final = failures
        self._may_lose_state: Final = may_lose_state
        self._restart: asyncio.Task[None] | None = None
        self._is_stopping = False
        self._is_leaving = False

    async def start(self) -> None:
        """Start a run. Raises what its start raises."""
        run = self._new_run()
        await run.start()
        self._run, self._started_at = run, self._failures.clock()
        run.task.add_done_callback(self._run_ended)

    async def stop(self) -> None:
        """Stop restarting, and stop the current run."""
        self._is_stopping = True
        if self._restart is not None:
            self._restart.cancel()
            await asyncio.wait({self._restart})
        await self._run.stop()

    def stop_restarting(self) -> None:
        """Let the current run be the last, because the executor is leaving."""
        self._is_leaving = True

    def abandon(self) -> list[asyncio.Task[None]]:
        """Restart no more, because the executor has ended. Return the tasks that are ending."""
        self._is_stopping = True
        ending = [self._run.task] if self._run.abandon() else []
        if self._restart is not None and self._restart.cancel():
            ending.append(self._restart)
        return ending

    def _run_ended(self, _task: object) -> None:
        if self._is_stopping:
            return
        error = self._run.failure()
        if error is None and self._shard.is_finished and not self._shard.activity.was_unlisted:
            self._failures.forget(self._shard)
            return
        if self._is_leaving and error is not None and not self._may_lose_state:
            # The signal that ends this process may have ended the task's child processes too.
            key, text = self._shard.key, error_text(error)
            _log.warning("task_ended_during_exit shard=%r error=%r", key, text, exc_info=error)
            return
        delay_s = _POLL_S
        if error is not None:
            delay_s = self._record(error, ran_s=self._failures.clock() - self._started_at)
        self._restart = asyncio.create_task(self._start_again(delay_s))

    async def _start_again(self, delay_s: float) -> None:
        while not self._is_stopping:
            await asyncio.sleep(delay_s)
            if self._is_leaving or not should_run(self._shard):
                delay_s = _POLL_S
                continue
            try:
                await self.start()
            except Exception as error:  # noqa: BLE001 - user code
                delay_s = self._record(error, ran_s=0.0)
            else:
                self._failures.record_restart(self._shard)
                return

    def _record(self, error: BaseException, *, ran_s: float) -> float:
        """Log and count a failure, and return the delay before the restart."""
        shard = self._shard
        count, delay_s = self._failures.record(shard, error, ran_s)
        _log.error(
            "shard_body_failed shard=%s namespace=%s failures=%d restart_in_s=%.1f",
            shard.key,
            shard.namespace,
            count,
            delay_s,
            exc_info=error,
        )
        if count == 1 and self._may_lose_state:
            shard.report_failure(error_text(error), cause=error)
        return delay_s
