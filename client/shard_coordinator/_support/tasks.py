"""Cancels tasks, shields them, and tells whether the current one is being cancelled."""

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final

_log: Final = logging.getLogger("shard_coordinator.callbacks")

# How long a cancelled task may clean up before it is abandoned.
CANCEL_TIMEOUT_S: Final = 1.0


def is_cancelling() -> bool:
    """Whether the current task is being cancelled. If not, a CancelledError is from user code."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def cancel_tasks(tasks: Iterable[asyncio.Task[object]]) -> None:
    """Cancel tasks and wait for them to end.

    The wait is limited to `CANCEL_TIMEOUT_S`, because user code may ignore the cancellation.
    """
    pending = set(tasks)
    for task in pending:
        task.cancel()
    if pending:
        _, pending = await asyncio.wait(pending, timeout=CANCEL_TIMEOUT_S)
    if pending:
        _log.error("tasks_left_behind tasks=%d", len(pending))


def shielded[T](work: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `work`. Cancelling it does not cancel `work`.

    On Python 3.14, `asyncio.shield` logs a traceback if `work` fails after a caller has left, even
    if its owner handles the error. In an outage, that is one for each request whose client gave
    up. Here, the error reaches only those who still wait.
    """
    if work.done():
        return work
    waiter: asyncio.Future[T] = work.get_loop().create_future()

    def pass_on(_work: object) -> None:
        if waiter.done():
            retrieve_error(work)
        elif work.cancelled():
            waiter.cancel()
        elif (error := work.exception()) is not None:
            waiter.set_exception(error)
        else:
            waiter.set_result(work.result())

    def leave(_waiter: object) -> None:
        if not work.done():  # one callback stays, however many callers leave
            work.remove_done_callback(pass_on)
            work.remove_done_callback(retrieve_error)
            work.add_done_callback(retrieve_error)

    work.add_done_callback(pass_on)
    waiter.add_done_callback(leave)
    return waiter


def retrieve_error(ended: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the future's error as never retrieved."""
    if not ended.cancelled():
        ended.exception()
