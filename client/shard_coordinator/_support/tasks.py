"""Cancels tasks, and tells whether the current one is being cancelled."""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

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
