"""Keeps a start that takes long from delaying other shards, or the end of its own shard."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from typing import Final

from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.keeper")

# A start that is quicker is never cancelled, because older code may not clean up after that.
SLOW_START_S: Final = 10.0


@contextlib.asynccontextmanager
async def watch_start(
    shard: Shard,
    checks: dict[str, Callable[[], None]],
    *,
    free_slot: Callable[[], object],
    must_cancel: Callable[[], bool],
) -> AsyncIterator[None]:
    """Once the block is slow, free its slot, and cancel it with TimeoutError if `must_cancel`.

    It then has an entry in `checks`, which must be called when `must_cancel` may have changed.
    """
    loop = asyncio.get_running_loop()

    def become_slow() -> None:
        _log.warning("start_is_slow namespace=%s shard=%r", shard.namespace, shard.key)
        free_slot()
        checks[shard.key] = check
        check()

    def check() -> None:
        if must_cancel():
            _log.warning("start_cancelled namespace=%s shard=%r", shard.namespace, shard.key)
            timeout.reschedule(loop.time())
            del checks[shard.key]

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(SLOW_START_S, become_slow)
        try:
            yield
        finally:
            timer.cancel()
            checks.pop(shard.key, None)
