"""Wait for a condition in real time. Tests use this instead of sleeping for a guessed time."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

# Long enough for a busy machine. A test of a deadline passes its own limit.
PATIENCE_S = 20.0
POLL_INTERVAL_S = 0.01


async def until(condition: Callable[[], Any], within_s: float = PATIENCE_S) -> Any:
    """Return the first truthy result of a sync or async condition, or raise TimeoutError."""
    ends_at = time.monotonic() + within_s
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        if time.monotonic() >= ends_at:
            raise TimeoutError(f"not within {within_s:g} s")
        await asyncio.sleep(POLL_INTERVAL_S)
