"""Ends an executor as SIGKILL would, although it shares its process with the test.

A cancellation would run `finally` blocks, and with them the saves that a crash skips. So the event
loop drops every callback in the executor's context, and its tasks are marked as cancelled without
another step. Their coroutines are never freed, because that would run those blocks too.
"""
# ruff: noqa: SLF001 - the executor has no public way to die

import asyncio
import contextvars
import ctypes
import functools
import threading
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

from shard_coordinator._support.contexts import current_executor
from shard_coordinator._support.user_code.callbacks import THREAD_NAME
from shard_coordinator.executor.executor import Executor
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.reports import StoreReports

_killed: Final[set[object]] = set()  # values of `current_executor`


def is_killed(context: contextvars.Context | None = None) -> bool:
    """Whether the context, by default the current one, belongs to an executor that was killed."""
    return (current_executor.get() if context is None else context.get(current_executor)) in _killed


async def kill(executor: Executor, others: Iterable[Executor]) -> None:
    """End the executor without its stop code. `others` are the executors that stay."""
    runner = executor._components.runner
    _drop_callbacks_of_killed(asyncio.get_running_loop())
    _killed.add(runner.pacer)
    runner.stops.close()
    runner._start_queue.close()
    executor._lifecycle.abort()
    await asyncio.sleep(0)  # the callbacks that were scheduled before

    tasks = {task for task in asyncio.all_tasks() if is_killed(task.get_context())}
    for task in tasks:
        task.cancel()  # withdraws its wait, so that a shared queue wakes another task
    for task in tasks:
        asyncio.Future.cancel(task)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(tasks))  # not even at the interpreter's exit

    runner.lease.close()
    for run in runner._shards.values():
        run.state.lease = _EndedLease()
        run.handle.activity.notify()
    for cache in _caches_of(executor):
        for shard in [shard for shard in cache.shards if runner.lookups.holds(shard)]:
            cache.discard_shard(shard)
    runner._shards.clear()
    for other in others:
        _end_requests(other, tasks)
    await executor._membership.close()


def _drop_callbacks_of_killed(loop: Any) -> None:
    if not isinstance(loop.call_soon, functools.partial):
        loop.call_soon = functools.partial(_call_soon, loop.call_soon)
        # It would close their async generators, which cannot be told from any others.
        loop.shutdown_asyncgens = functools.partial(asyncio.sleep, 0)


def _call_soon(
    call_soon: Callable[..., asyncio.Handle], *args: Any, context: contextvars.Context | None = None
) -> asyncio.Handle:
    handle = call_soon(*args, context=context)
    if is_killed(context):
        handle.cancel()
    return handle


def _caches_of(executor: Executor) -> list[Cache]:
    participants = executor._components.runner.participants
    reports = [one for one in participants if isinstance(one, StoreReports)]
    stores = [store for one in reports for store in one.open_stores()]
    return [store for store in stores if isinstance(store, Cache)]


def _end_requests(receiver: Executor, tasks: Collection[asyncio.Task[Any]]) -> None:
    """End the uses that these tasks have begun by calling the receiver without a network."""
    for shard in receiver._components.runner.lookups.in_use():
        for use in shard.activity.requests():
            if isinstance(use, Block) and use.worker() in tasks:
                shard.activity.end(use)
    for cache in _caches_of(receiver):
        for key_use in [use for entry in cache.memory.entries for use in entry.uses]:
            if key_use.task in tasks:
                cache.end(key_use)


class _EndedLease(Lease):
    """Blocks a callback's thread for ever at its next check, because no thread can be killed."""

    def may_act(self, now: float) -> bool:
        if (thread := threading.current_thread()).name == THREAD_NAME:
            thread.name = "shard-killed"  # so that virtual time does not wait for it
            threading.Event().wait()
        return super().may_act(now)
