"""Runs both halves of a plain generator in one thread, which it shares with other shards.

Objects such as `sqlite3` connections work only in the thread that created them.
"""

import contextlib
import contextvars
import logging
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any, Final, TypeVar

from shard_coordinator._support.user_code.callbacks import CallbackThread, run_callback
from shard_coordinator.shard import Shard

T = TypeVar("T")

_log: Final = logging.getLogger("client.bodies")

_ENDED: Final = object()

_thread_by_shard: Final[dict[Shard, CallbackThread]] = {}


def thread_of(shard: Shard) -> CallbackThread | None:
    """Return the thread that the shard's stop needs, if any."""
    return _thread_by_shard.get(shard)


def in_one_thread(
    function: Callable[[Shard], Iterator[T]], *, concurrency: int
) -> Callable[[Shard], AsyncGenerator[T, None]]:
    """Turn a plain generator function into an async one.

    There are enough threads for `concurrency` starts and as many stops at a time.
    """
    pool = _Pool(2 * concurrency)

    async def run(shard: Shard) -> AsyncGenerator[T, None]:
        generator, context = function(shard), contextvars.copy_context()

        def advance() -> list[Any]:  # in a list, because `run_callback` awaits an awaitable
            return [context.run(next, generator, _ENDED)]

        with pool.thread_for(shard) as thread:
            while (value := (await _run_in(thread, advance, shard))[0]) is not _ENDED:
                yield value

    return run


async def _run_in(thread: CallbackThread, step: Callable[[], T], shard: Shard) -> T:
    if await thread.wait_until_free():
        return await thread.run(step)
    # Most stops work in any thread. One that does not raises, and is reported.
    _log.warning(
        "stop_changes_thread namespace=%s shard=%r hint=%s",
        shard.namespace,
        shard.key,
        "another shard's callback hangs in the thread that started it",
    )
    return await run_callback(step)


class _Pool:
    """Up to `size` threads, and more while all are busy. A thread ends with its last shard."""

    def __init__(self, size: int) -> None:
        self._size: Final = size
        self._shard_counts: Final[dict[CallbackThread, int]] = {}

    @contextlib.contextmanager
    def thread_for(self, shard: Shard) -> Iterator[CallbackThread]:
        counts = self._shard_counts
        idle = [thread for thread in counts if not thread.is_busy]
        is_full = idle and len(counts) >= self._size
        thread = min(idle, key=counts.__getitem__) if is_full else CallbackThread()
        counts[thread] = counts.get(thread, 0) + 1
        _thread_by_shard[shard] = thread
        try:
            yield thread
        finally:
            _thread_by_shard.pop(shard, None)
            counts[thread] -= 1
            if not counts[thread]:
                del counts[thread]
                thread.close()
