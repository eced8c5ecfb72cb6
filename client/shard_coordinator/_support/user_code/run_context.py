"""Tells a shard's run of the async generators and threads that code in its context starts.

The task factory in `thread_cpu` does the same for tasks. Outside a run, the hooks change nothing.
"""

import asyncio
import concurrent.futures
import contextvars
import functools
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, Final, Protocol

CreateTask = Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]]


class RunContext(Protocol):
    """What the hooks need of a run."""

    def start_task(self, work: Coroutine[Any, Any, Any], create: CreateTask) -> asyncio.Task[Any]:
        """Create a task in the run's context."""

    def add_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Note an async generator at its first iteration."""

    def add_thread_call(
        self,
        call: concurrent.futures.Future[None],
        function: Callable[..., object],
        awaited: asyncio.Future[Any],
        /,
    ) -> None:
        """Note a call in a thread pool. It is done when the function has ended, or cannot begin."""


current_run: Final = contextvars.ContextVar[RunContext | None]("shard_run", default=None)


def shared_context() -> contextvars.Context:
    """Return a context for a task that serves all shards, even if one shard's run starts it."""
    context = contextvars.copy_context()
    context.run(current_run.set, None)
    return context


class _Hook(functools.partial[Any]):
    """One of the functions below, bound to the hook or method that it wraps."""


def watch_generators() -> None:
    """Report the async generators of this thread, until its event loop stops."""
    previous = sys.get_asyncgen_hooks().firstiter
    if not isinstance(previous, _Hook):
        sys.set_asyncgen_hooks(firstiter=_Hook(_first_iteration, previous))


def _first_iteration(previous: Any, generator: AsyncGenerator[Any, Any]) -> None:
    if previous is not None:
        previous(generator)
    if (run := current_run.get()) is not None:
        run.add_generator(generator)


def watch_thread_calls() -> None:
    """Report this loop's calls of `asyncio.to_thread` and `run_in_executor`.

    Setting a default executor instead would replace the program's own, which cannot be read.
    """
    loop: Any = asyncio.get_running_loop()
    if not isinstance(loop.run_in_executor, _Hook):
        loop.run_in_executor = _Hook(_run_in_executor, loop.run_in_executor)


def _run_in_executor(previous: Any, executor: Any, func: Any, *args: Any) -> Any:
    run = current_run.get()
    # Other kinds of pool pickle the function.
    has_threads = executor is None or type(executor) is concurrent.futures.ThreadPoolExecutor
    if run is None or not has_threads:
        return previous(executor, func, *args)
    call = concurrent.futures.Future[None]()

    def run_function() -> Any:
        if not call.set_running_or_notify_cancel():
            return None
        try:
            return func(*args)
        finally:
            call.set_result(None)

    result = previous(executor, run_function)
    result.add_done_callback(lambda _: call.cancel())  # has no effect once the function runs
    run.add_thread_call(call, _without_context(func), result)
    return result


def _without_context(func: Any) -> Any:
    """Return the function that `asyncio.to_thread` has wrapped in `Context.run`."""
    owner = getattr(func.func, "__self__", None) if isinstance(func, functools.partial) else None
    return func.args[0] if isinstance(owner, contextvars.Context) and func.args else func
