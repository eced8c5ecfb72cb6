"""Runs both halves of a plain generator in one thread, which it shares with other shards.

Objects such as `sqlite3` connections work only in the thread that created them.
"""

import contextlib
import contextvars
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any, Final

from shard_coordinator._support.frameworks.calls import GeneratorSteps
from shard_coordinator._support.frameworks.loaded import loaded_frameworks
from shard_coordinator._support.user_code.callbacks import CallbackThread
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.bodies")

_ENDED: Final = object()

_thread_by_shard: Final[dict[Shard, CallbackThread]] = {}


def thread_of(shard: Shard) -> CallbackThread | None:
    """Return the thread that the shard's stop needs, if any."""
    return _thread_by_shard.get(shard)


def in_one_thread[T](
    function: Callable[[Shard], Iterator[T]], *, concurrency: int
) -> Callable[[Shard], AsyncGenerator[T]]:
    """Turn a plain generator function into an async one.

    There are enough threads for `concurrency` starts and as many stops at a time, and more while
    all are busy. A thread ends with its last shard. A framework may ask for a thread per shard.
    """
    shard_counts = Counter[CallbackThread]()

    async def run(shard: Shard) -> AsyncGenerator[T]:
        steps = GeneratorSteps(function(shard), _ENDED)
        advance: Any = partial(contextvars.copy_context().run, steps.advance)
        needs_own = any(framework.needs_own_thread() for framework in loaded_frameworks())
        shared = () if needs_own else shard_counts
        idle = [thread for thread in shared if not thread.is_busy]
        is_full = idle and len(shard_counts) >= 2 * concurrency
        thread = min(idle, key=shard_counts.__getitem__) if is_full else CallbackThread()
        shard_counts[thread] += 1
        _thread_by_shard[shard] = thread
        try:
            while (value := await _run_in(thread, advance, shard)) is not _ENDED:
                yield value
        finally:
            _thread_by_shard.pop(shard, None)
            shard_counts[thread] -= 1
            if not shard_counts[thread]:
                del shard_counts[thread]
                thread.close(steps.close)

    return run


async def _run_in[T](thread: CallbackThread, step: Callable[[], T], shard: Shard) -> T:
    if await thread.wait_until_free():
        return await thread.run(step)
    # Most stops work in any thread. One that does not raises, and is reported.
    _log.warning(
        "stop_changes_thread namespace=%s shard=%r hint=%s",
        shard.namespace,
        shard.key,
        "another shard's callback hangs in the thread that started it",
    )
    with contextlib.closing(CallbackThread()) as other:
        return await other.run(step)
