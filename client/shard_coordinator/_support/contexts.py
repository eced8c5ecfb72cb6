"""The context variables that say for which run the current code works."""

import asyncio
import contextvars
from collections.abc import AsyncGenerator, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, Protocol

CreateTask = Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]]
OnPoolCall = Callable[[Future[Any], asyncio.Future[Any]], object]


class RunContext(Protocol):
    """What the hooks need of a run."""

    @property
    def activity(self) -> object:
        """That of its shard."""

    @property
    def is_in_clean_up(self) -> bool:
        """Whether its stop has begun to cancel its tasks, or to run its stop code."""

    def start_task(self, work: Coroutine[Any, Any, Any], create: CreateTask) -> asyncio.Task[Any]:
        """Create a task in the run's context."""

    def add_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Note an async generator at its first iteration."""

    def add_thread_call(
        self,
        call: Future[None],
        func: Any,
        result: asyncio.Future[Any],
        *,
        is_awaited: bool = False,
    ) -> None:
        """Note a call in a pool. It is done when the function has ended, or cannot begin.

        With `is_awaited`, the current task waits for the call, though not through `result`.
        """


running_work: Final = contextvars.ContextVar[tuple[Any, ...]]("running_work", default=())
"""Each `Work` around the running code, the outermost first. Read it with `open_work`.

It includes work that has ended, because a block can end in another context, and a task can outlive
the work that has started it."""
current_run: Final = contextvars.ContextVar[RunContext | None]("shard_run", default=None)
current_executor: Final = contextvars.ContextVar[object]("executor", default=None)
"""Identifies the executor for which the running code works, so that a test can kill it."""
on_pool_call: Final = contextvars.ContextVar[OnPoolCall | None]("on_pool_call", default=None)
"""Gets each call of a scheduled job in a pool of any kind, and the future that the job awaits."""
calling_task: Final = contextvars.ContextVar[Callable[[], asyncio.Task[Any] | None]](
    "calling_task", default=lambda: None
)
"""A weak reference to the run's task from which the running code, such as a thread's call, came."""
state_task: Final = contextvars.ContextVar[asyncio.Task[Any] | None]("state_task", default=None)
"""The task that holds an executor's `state` for a shard, in its own context."""
generator_task: Final = contextvars.ContextVar[asyncio.Task[Any] | None](
    "generator_task", default=None
)
"""The task that runs a shard's generator or its `state` generator, in its own context."""
running_held_uses: Final = contextvars.ContextVar[Any]("held_uses", default=None)
"""The `HeldUses` of the running request or job, if its shard's generators hold any value."""
opened_stores: Final = contextvars.ContextVar[list[Any] | None]("opened_stores", default=None)
"""Gets an `OpenedStore` for each store that a `state` generator opens before its `yield`."""
is_measured: Final = contextvars.ContextVar("is_measured", default=False)
"""Set in the context of measured code. A task that is given a copy of that context is charged to
the same shard, and one that is given another context serves all shards. Without this variable, the
copy of a request's context could be as empty as a new one."""


def shared_context() -> contextvars.Context:
    """Return a context for a task that serves all shards, even if one shard's run starts it."""
    context = contextvars.copy_context()
    context.run(current_run.set, None)
    context.run(on_pool_call.set, None)
    context.run(is_measured.set, False)
    context.run(current_executor.set, None)
    return context


def executor_context() -> contextvars.Context:
    """Like `shared_context`, for a task that belongs to the current executor."""
    context = shared_context()
    context.run(current_executor.set, current_executor.get())
    return context
