"""Runs a shard with the callbacks `on_start` and `on_stop`."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from shard_coordinator._support.frameworks.calls import StartAndStop
from shard_coordinator._support.user_code.callbacks import is_async, run_callback
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.scope import Scope
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.shard import Shard

ShardCallback = Callable[[Shard], Awaitable[None] | None]


class CallbackRun(Run):
    """One call of each callback. Nothing shows whether the shard works between them."""

    def __init__(
        self, on_start: ShardCallback, on_stop: ShardCallback, survivors: Survivors, shard: Shard
    ) -> None:
        if not (is_async(on_start) or is_async(on_stop)):
            halves = StartAndStop()
            on_start, on_stop = partial(halves.start, on_start), partial(halves.stop, on_stop)
        self._on_start: Final = on_start
        self._on_stop: Final = on_stop
        self._shard: Final = shard
        self.scope = Scope(shard, survivors)

    async def start(self, on_end: object) -> None:  # noqa: ARG002 - it never ends by itself
        """Call `on_start`."""
        with self.scope.entered():
            try:
                await run_callback(self._on_start, self._shard)
            except Exception:
                await self.scope.close()
                raise

    async def stop(self) -> None:
        """Call `on_stop`, and wait for the tasks that it has cancelled."""
        self.scope.begin_clean_up()
        await self.scope.run_and_close(lambda: run_callback(self._on_stop, self._shard))
