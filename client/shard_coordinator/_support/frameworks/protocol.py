"""The moments around user code at which a framework may act. By default, it does nothing."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol


class Caller(Protocol):
    """Calls a function with a framework's state."""

    def __call__[T](self, function: Callable[[], T], /) -> T:
        """Return the function's result."""


class CallContext(Protocol):
    """The state of one call, which needs a teardown."""

    def explain(self, error: BaseException) -> None:
        """Add a remedy to the call's error, if one is known."""

    def close(self, error: BaseException | None = None) -> None:
        """Tear it down in this thread."""


class RunState:
    """What a framework keeps from a shard's plain start to its stop."""

    def before_start(self) -> None:
        """Act before `on_start`, or before the first step of a generator."""

    def after_start(self) -> None:
        """Act after that call, if it has succeeded."""

    def before_stop(self) -> None:
        """Act before `on_stop`, or before a later step of a generator."""

    def before_step(self) -> None:
        """Act before each step of a generator, whose thread other shards use too."""

    def after_step(self) -> None:
        """Act after each step, even one that has failed or has imported the framework."""


class Framework:
    """The support for one framework."""

    # Plain functions. These methods run in the function's thread.

    def enter_call(self) -> CallContext | None:
        """Give a callback, task, job or generator its own state."""
        return None

    def after_call(self) -> None:
        """Keep the state of a callback, task or job from the thread's next call."""

    def wrap_task[T](self, function: Callable[[], T]) -> Callable[[], T]:
        """Return what to call for a task. This precedes `enter_call`."""
        return function

    def before_stop_check(self, *, waits: bool) -> None:
        """Act in `Shard.wait_for_stop`."""

    def between_jobs(self) -> None:
        """Act before and after each run of a job."""

    def before_store_call(self) -> None:
        """Act before a function of a `Stored`."""

    def end_thread(self) -> None:
        """Free what the thread's calls have left open."""

    def new_run_state(self) -> RunState:
        """Return the state for one run of a shard."""
        return RunState()

    # This method runs in a thread that waits for functions in other threads.

    def lend_state(self) -> AbstractContextManager[Caller | None]:
        """Yield what calls those functions, if they cannot simply share this thread's state."""
        return nullcontext()

    # These methods run on the event loop.

    def needs_own_thread(self) -> bool:
        """Whether a plain generator that begins now must not share its thread."""
        return False

    def enter_async_task(self) -> None:
        """Give the coroutine of a shard's task its own state."""

    async def before_async_job(self) -> None:
        """Act before each call of an async job's function."""

    def enter_async_job(self, run_count: int) -> CallContext | None:  # noqa: ARG002
        """Give one of so many concurrent runs its own state."""
        return None

    async def repair(self) -> None:
        """Repair what async code shares. An executor calls this periodically."""
