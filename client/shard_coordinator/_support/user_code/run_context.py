"""The event loop hooks that attribute new tasks, async generators and thread calls to a shard."""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import sys
import weakref
from collections.abc import AsyncGenerator, Coroutine
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any, Final

from shard_coordinator._support.contexts import (
    calling_task,
    current_run,
    is_measured,
    on_pool_call,
)
from shard_coordinator._support.thread_gate import thread_gate
from shard_coordinator._support.user_code.anyio_threads import anyio_hook
from shard_coordinator._support.user_code.thread_cpu import Measured, charged_as_caller, current

_executor_counts: Final = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, int]()


class _Hook(functools.partial[Any]):
    """One of the functions below, bound to the hook or method that it wraps."""


def retain_hooks() -> None:
    """Keep this loop's hooks until the matching `release_hooks`."""
    loop = asyncio.get_running_loop()
    _executor_counts[loop] = _executor_counts.get(loop, 0) + 1


def release_hooks(loop: Any) -> None:
    """Remove the hooks after the loop's last executor, unless other code has wrapped them."""
    _executor_counts[loop] -= 1
    # `keyrefs` makes a copy, because another thread may add its loop.
    if not any(_executor_counts.get(other() or loop) for other in _executor_counts.keyrefs()):
        anyio_hook.remove()
    if _executor_counts[loop] or loop.is_closed():
        return
    if isinstance(hook := _without_eager_start(loop.get_task_factory()), _Hook):
        loop.set_task_factory(hook.args[0])
    if isinstance(hook := sys.get_asyncgen_hooks().firstiter, _Hook):
        sys.set_asyncgen_hooks(firstiter=hook.args[0])
    if isinstance(hook := loop.run_in_executor, _Hook):
        del loop.run_in_executor
        if loop.run_in_executor != hook.args[0]:  # the program had replaced the method too
            loop.run_in_executor = hook.args[0]


def install_hooks() -> None:
    """Install this loop's hooks. Outside a shard's run and measured code, they change nothing."""
    loop: Any = asyncio.get_running_loop()
    if not isinstance(previous := sys.get_asyncgen_hooks().firstiter, _Hook):
        sys.set_asyncgen_hooks(firstiter=_Hook(_first_iteration, previous))
    install_pool_hook()
    previous = loop.get_task_factory()
    if isinstance(constructor := _without_eager_start(previous), _Hook):
        return
    if constructor is not previous:
        # anyio's tasks must not start eagerly, so it has to recognise the factory as an eager one.
        hook = _Hook(_create_task, previous, constructor, loop)
        loop.set_task_factory(asyncio.create_eager_task_factory(hook))
    else:
        constructor = asyncio.Task if previous is None else None
        loop.set_task_factory(_Hook(_create_task, previous, constructor))


def begin_measuring() -> None:
    """Install the hooks that measured code needs, and mark the current context as its own."""
    install_hooks()
    is_measured.set(True)


def install_pool_hook() -> None:
    """Install only the wrappers of `run_in_executor` and of anyio's `run_sync`."""
    anyio_hook.install()
    loop: Any = asyncio.get_running_loop()
    # Setting a default executor instead would replace the program's own, which cannot be read.
    if not isinstance(loop.run_in_executor, _Hook):
        with contextlib.suppress(AttributeError):  # a loop that is written in C
            loop.run_in_executor = _Hook(_run_in_executor, loop.run_in_executor)


def _without_eager_start(factory: Any) -> Any:
    """Return the task constructor of an eager factory, and any other factory as it is."""
    code = getattr(factory, "__code__", None)
    if code is asyncio.eager_task_factory.__code__:
        return factory.__closure__[0].cell_contents
    return factory


def _create_task(previous: Any, constructor: Any, loop: Any, work: Any, /, **options: Any) -> Any:
    def create(work: Any) -> Any:
        if constructor is None:
            return previous(loop, work, **options)
        return constructor(work, **{"loop": loop, **options})

    if not isinstance(work, Coroutine):
        return create(work)
    context, thread = options.get("context"), current.thread
    run = current_run.get() if context is None else context.get(current_run)
    if (account := thread.account) is not None and type(work) is not Measured:
        if context is None or context.get(is_measured):
            cpu, name = account
            work = Measured(work, cpu.step_for(name))
        else:
            thread.account = None  # an eager task may start further tasks at once
    try:
        return create(work) if run is None else run.start_task(work, create)
    finally:
        thread.account = account


def _first_iteration(previous: Any, generator: AsyncGenerator[Any, Any]) -> None:
    if previous is not None:
        previous(generator)
    if (run := current_run.get()) is not None:
        run.add_generator(generator)


class _OneCall(Executor):
    """Passes a call on to a pool, and keeps its future."""

    def __init__(self, pool: Executor) -> None:
        self._pool: Final = pool

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.call: Future[Any] = self._pool.submit(function, *args, **kwargs)
        return self.call


def _run_in_executor(previous: Any, executor: Any, func: Any, *args: Any) -> Any:
    # Other kinds of pool pickle the function.
    has_threads = executor is None or type(executor) is ThreadPoolExecutor
    run, on_call = current_run.get(), on_pool_call.get()
    if not has_threads and (run is not None or on_call is not None):
        pool = _OneCall(executor)
        result = previous(pool, func, *args)
        if on_call is not None:
            on_call(pool.call, result)
        if run is not None:
            run.add_thread_call(pool.call, func, result)
        return result
    if not has_threads or inspect.iscoroutinefunction(func):  # which the loop may reject
        return previous(executor, func, *args)
    function = charged_as_caller(func)
    if run is None and on_call is None:
        return previous(executor, function, *args)
    call, caller = Future[None](), calling_task.get()

    def run_function() -> Any:
        thread_gate.wait(call.cancelled)
        if not call.set_running_or_notify_cancel():
            return None
        token = calling_task.set(caller)  # only `to_thread` copies the context
        try:
            return function(*args)
        finally:
            calling_task.reset(token)
            call.set_result(None)

    result = previous(executor, run_function)
    result.add_done_callback(lambda _: call.cancel())  # has no effect once the function runs
    if on_call is not None:
        on_call(call, result)
    if run is None:
        return result
    owner = getattr(func.func, "__self__", None) if isinstance(func, functools.partial) else None
    is_from_to_thread = isinstance(owner, contextvars.Context) and func.args
    run.add_thread_call(call, func.args[0] if is_from_to_thread else func, result)
    return result
