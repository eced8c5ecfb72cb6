"""Finishes a commit whose request has been cancelled."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from coordinator.core.commands import Outcome


async def run_shielded(work: Coroutine[Any, Any, Outcome]) -> Outcome:
    """Run `work` to completion even if the caller is cancelled."""
    task = asyncio.get_running_loop().create_task(work)
    # Retrieve the exception, since the caller may be gone. The controller retries if needed.
    task.add_done_callback(lambda done: None if done.cancelled() else done.exception())
    return await asyncio.shield(task)
