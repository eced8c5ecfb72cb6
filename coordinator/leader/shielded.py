"""Finishes a commit whose request has been cancelled."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from coordinator.core.commands import Outcome
from shard_coordinator._support.tasks import shielded


async def run_shielded(work: Coroutine[Any, Any, Outcome]) -> Outcome:
    """Run `work` to completion even if the caller is cancelled.

    An error is then dropped, and the controller retries if needed.
    """
    return await shielded(asyncio.create_task(work))
