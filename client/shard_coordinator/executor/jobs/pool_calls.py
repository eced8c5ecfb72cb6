"""Lets an async run wait for its `asyncio.to_thread` and `run_in_executor` calls.

Cancelling such a call ends only the wait for it, so its function could overlap with the next run.
Only the wrapper of `run_in_executor` can tell when the function ends: that method copies no
context, and its future looks like that of a socket read, which must be cancelled.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any, Final

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.user_code.run_context import install_pool_hook, on_pool_call

# A call that another task still awaits may be the rest of a failed `gather`. It may also be the
# endless listener of a shared client that the run has created, so that wait needs a limit.
_AWAITED_CALL_S: Final = 300.0


class PoolCalls:
    """The unfinished calls of one run, and of the tasks that it starts."""

    def __init__(self) -> None:
        self._results: Final[dict[Future[Any], asyncio.Future[Any]]] = {}

    def watch(self) -> None:
        """Collect the calls that are made in the current context."""
        install_pool_hook()
        on_pool_call.set(self._add)

    def _add(self, call: Future[Any], result: asyncio.Future[Any]) -> None:
        self._results[call] = result
        call.add_done_callback(self._results.pop)  # in the pool's thread

    async def wait(self, *, has_succeeded: bool) -> None:
        """Wait for the cancelled calls. Unless the run has succeeded, also wait for the others."""
        results = self._results.copy()
        if results and not has_succeeded:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(_wait_for_all(results), _AWAITED_CALL_S)
        await _wait_for_all(call for call, result in results.items() if result.cancelled())


async def _wait_for_all(calls: Iterable[Future[Any]]) -> None:
    for call in calls:
        await _wait_for(call)


async def _wait_for(call: Future[Any]) -> None:
    """Unlike `asyncio.wrap_future`, this neither cancels the call nor takes its error."""
    has_ended = asyncio.Event()
    alarm = Alarm(has_ended.set)
    call.add_done_callback(lambda _: alarm.wake())
    await has_ended.wait()
