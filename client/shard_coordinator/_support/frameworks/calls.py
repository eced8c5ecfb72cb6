"""Calls user code in a thread with its own framework state. Use a copy of the context variables."""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Final

from shard_coordinator._support.frameworks.loaded import loaded_frameworks
from shard_coordinator._support.frameworks.protocol import CallContext, Caller, Framework, RunState

_REPAIR_INTERVAL_S: Final = 1.0


def call_with_own_state[T](function: Callable[[], T]) -> T:
    """Return the function's result."""
    contexts = _enter()
    try:
        result = function()
    except BaseException as error:
        for context in contexts:
            context.explain(error)
            context.close(error)
        raise
    finally:
        _after_call()
    for context in contexts:
        context.close()
    return result


def call_task[T](function: Callable[[], T]) -> T:
    """Like `call_with_own_state`, for a plain task in its own thread."""
    for framework in loaded_frameworks():
        function = framework.wrap_task(function)
    return call_with_own_state(function)


def call_job[T](function: Callable[[], T]) -> T:
    """Like `call_with_own_state`, for a plain job in a thread that other runs reuse."""
    for framework in loaded_frameworks():
        framework.between_jobs()
    try:
        return call_with_own_state(function)
    finally:
        for framework in loaded_frameworks():
            framework.between_jobs()


def call_store_function[T](function: Callable[[], T]) -> T:
    """Call a plain function of a `Stored`, which keeps the clients of its reused thread."""
    for framework in loaded_frameworks():
        framework.before_store_call()
    try:
        return function()
    finally:
        _after_call()


@contextlib.contextmanager
def lend_state() -> Iterator[Caller]:
    """Yield what calls a function in another thread as a part of this thread's work."""
    with contextlib.ExitStack() as stack:
        callers = [stack.enter_context(one.lend_state()) for one in loaded_frameworks()]

        def call[T](function: Callable[[], T]) -> T:
            for caller in filter(None, callers):
                function = functools.partial(caller, function)
            return function()

        yield call


def _enter() -> list[CallContext]:
    return [context for one in loaded_frameworks() if (context := one.enter_call())]


def _after_call() -> None:
    for framework in loaded_frameworks():
        framework.after_call()


async def keep_repairing() -> None:
    """Call `Framework.repair` periodically."""
    loaded_frameworks()  # so that the usual imports happen on entry, and not in a user's call
    while True:
        await asyncio.sleep(_REPAIR_INTERVAL_S)
        for framework in loaded_frameworks():
            await framework.repair()


class StartAndStop:
    """Passes the state of a shard's start on to its stop."""

    def __init__(self) -> None:
        self._states: Final[dict[Framework, RunState]] = {}

    def states(self) -> list[RunState]:
        """Return this run's state for each framework that is in use now."""
        for framework in loaded_frameworks():
            if framework not in self._states:
                self._states[framework] = framework.new_run_state()
        return list(self._states.values())

    def start[T](self, function: Callable[..., T], *args: object) -> T:
        """Call the start."""
        states = self.states()
        for state in states:
            state.before_start()
        result = function(*args)
        for state in states:
            state.after_start()
        return result

    def stop[T](self, function: Callable[..., T], *args: object) -> T:
        """Call the stop."""
        for state in self.states():
            state.before_stop()
        return function(*args)


class GeneratorSteps[T]:
    """Advances a shard's generator, which keeps its own state across the `yield`."""

    def __init__(self, generator: Iterator[T], ended: T) -> None:
        self._generator, self._ended = generator, ended
        self._halves: Final = StartAndStop()
        self._has_begun = False
        self._contexts: list[CallContext] = []

    def advance(self) -> T:
        """Return the next value, or `ended`."""
        half = self._halves.stop
        if not self._has_begun:
            self._has_begun, self._contexts, half = True, _enter(), self._halves.start
        for state in self._halves.states():
            state.before_step()
        try:
            value: T = half(next, self._generator, self._ended)
        except BaseException as error:
            self.close(error)
            raise
        finally:
            for state in self._halves.states():
                state.after_step()
        if value is self._ended:
            self.close()
        return value

    def close(self, error: BaseException | None = None) -> None:
        """Tear down the generator's state, if that has not happened yet."""
        contexts, self._contexts = self._contexts, []
        for context in contexts:
            context.close(error)
