"""The tasks that run from an executor's join to its exit. If one fails, the executor ends."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Final

from shard_coordinator._support.contexts import current_executor
from shard_coordinator._support.tasks import cancel_tasks, is_cancelling
from shard_coordinator._support.user_code.pacing import Pacer

type _Coroutine = Coroutine[object, object, None]


class BackgroundTasks:
    """One executor's own tasks. `pacer` identifies the executor in their contexts."""

    def __init__(self, pacer: Pacer, on_error: Callable[[Exception], object]) -> None:
        self._pacer: Final = pacer
        self._on_error: Final = on_error
        self._tasks: list[asyncio.Task[None]] = []

    def spawn(self, work: _Coroutine) -> None:
        """Run the coroutine until it returns, or until `cancel`."""

        def close_if_never_begun(_: object) -> None:  # an exit may cancel the task that early
            if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                work.close()

        task = asyncio.create_task(self._supervise(work))
        task.add_done_callback(close_if_never_begun)
        self._tasks.append(task)

    async def cancel(self) -> None:
        """Cancel all tasks, and wait for them."""
        tasks, self._tasks = self._tasks, []
        await cancel_tasks(tasks)

    async def _supervise(self, work: _Coroutine) -> None:
        current_executor.set(self._pacer)
        try:
            await work
        except Exception as error:  # noqa: BLE001 - any failed task ends the executor
            self._on_error(error)
        except asyncio.CancelledError:
            if is_cancelling():
                raise
            self._on_error(RuntimeError("an executor task raised an unexpected CancelledError"))
