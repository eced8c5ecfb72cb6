"""Runs a shard with the callbacks `on_start` and `on_stop`."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from shard_coordinator._support.contexts import executor_context
from shard_coordinator._support.frameworks.calls import StartAndStop
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.callbacks import is_async, run_callback
from shard_coordinator.executor.runs.background_scope import BackgroundScope
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.ownership.shard import Shard

ShardCallback = Callable[[Shard], Awaitable[None] | None]


class CallbackRun(Run):
    """A run that begins with a call of `on_start`, and ends with a call of `on_stop`.

    Unlike a task, it has no function that keeps running, so the shard counts as running from the
    return of `on_start` until its stop. `scope` follows the tasks that `on_start` has created.
    """

    scope: BackgroundScope
    _on_end: Callable[[BaseException | None], object]

    def __init__(
        self, on_start: ShardCallback, on_stop: ShardCallback, survivors: Survivors, shard: Shard
    ) -> None:
        if not (is_async(on_start) or is_async(on_stop)):
            # Plain callbacks may run in different threads. What a framework keeps for the
            # start, such as Flask's `db.session`, must still reach the stop.
            frameworks = StartAndStop()
            on_start = partial(frameworks.start, on_start)
            on_stop = partial(frameworks.stop, on_stop)
        self._on_start: Final = on_start
        self._on_stop: Final = on_stop
        self._shard: Final = shard
        self._early_stop: asyncio.Task[None] | None = None
        self.scope = BackgroundScope(shard, survivors, on_task_missing=self._stop_for_restart)

    async def start(self, on_end: Callable[[BaseException | None], object]) -> None:
        """Call `on_start`."""
        self._on_end = on_end
        with self.scope.entered():
            try:
                await run_callback(self._on_start, self._shard)
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, Exception) or not is_cancelling():
                    await self.scope.close()
                raise
        self.scope.note_started()

    async def stop(self) -> None:
        """Call `on_stop`, and wait for the tasks that it has cancelled."""
        await (self._early_stop or self._call_on_stop())

    def _stop_for_restart(self, error: BaseException) -> None:
        """Stop the run now, so that the executor starts the shard again.

        A move has ended one of the run's tasks, and was then withdrawn. The shard stays here, and
        only a new call of `on_start` brings that task back.
        """

        async def stop() -> None:
            await self.scope.wait_for_work()
            await self._call_on_stop()

        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled():
                self._on_end(task.exception() or error)

        self.is_serving = False
        self._early_stop = asyncio.create_task(stop(), context=executor_context())
        self._early_stop.add_done_callback(report)

    async def _call_on_stop(self) -> None:
        self.scope.begin_clean_up()
        await self.scope.run_and_close(lambda: run_callback(self._on_stop, self._shard))
