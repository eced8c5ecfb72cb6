"""Restarts a shard's task or generator when it ends too early."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from shard_coordinator._support.user_code.callbacks import error_text
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.bodies")

_POLL_S: Final = 0.25  # for a shard that was about to stop, and may stay after all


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
