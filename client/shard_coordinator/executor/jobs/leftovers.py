"""Lets an async run wait for the tasks and pool calls that would overlap with the next run.

A task belongs to the run whose context it has copied. None is cancelled, because the rest of a
failed `gather` looks like the endless listener of a shared client that the run has created.

Cancelling a pool call ends only the wait for it. Only the wrapper of `run_in_executor` can tell
when the function ends: that method copies no context, and its future looks like any other.
"""

import asyncio
from concurrent.futures import Future
from typing import Any, Final

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.contexts import on_pool_call
from shard_coordinator._support.user_code.run_context import install_pool_hook

_WAIT_MAX_S: Final = 300.0  # for work that nobody has cancelled, which may be endless
# A search visits every task of the loop. This pause limits its share of the CPU in an outage.
_PAUSE_PER_1000_TASKS_S: Final = 0.05


class Leftovers:
    """The unfinished work of the run in whose task it is created."""

    def __init__(self) -> None:
        self._results: Final[dict[Future[Any], asyncio.Future[Any]]] = {}
        self._on_call: Final = self._add_call  # one object, which also marks the run's context
        install_pool_hook()
        on_pool_call.set(self._on_call)

    def _add_call(self, call: Future[Any], result: asyncio.Future[Any]) -> None:
        self._results[call] = result
        call.add_done_callback(self._results.pop)  # in the pool's thread

    async def wait_for_all(self) -> int:
        """Wait for all tasks and calls, up to a limit. Return how many are still running."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _WAIT_MAX_S
        while work := await self._find():  # what has ended may have started more
            _, running = await asyncio.wait(work, timeout=deadline - loop.time())
            if running:
                return len(running)
        return 0

    async def wait_for_cancelled_calls(self) -> None:
        """Wait for the functions whose results nobody awaits any more."""
        for call, result in self._results.copy().items():
            if result.cancelled():
                await _end_of(call)

    async def _find(self) -> list[asyncio.Future[Any]]:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        work = [_end_of(call) for call in self._results.copy()]
        work += (task for task in tasks if task.get_context().get(on_pool_call) is self._on_call)
        await asyncio.sleep(len(tasks) // 1000 * _PAUSE_PER_1000_TASKS_S)
        return work


def _end_of(call: Future[Any]) -> asyncio.Future[Any]:
    """Unlike `asyncio.wrap_future`, this neither cancels the call nor takes its error."""
    end = asyncio.get_running_loop().create_future()

    def finish() -> None:
        if not end.done():
            end.set_result(None)

    alarm = Alarm(finish)
    call.add_done_callback(lambda _: alarm.wake())
    return end
