"""Reads from stack frames which tasks belong to a shard, and which loops start a task per block.

Programs rely on these rules: a pool that one shard's code opens must survive that shard,
and a loop whose blocks always overlap must move. Do not extend them, and use frames nowhere else.
"""

import asyncio
import gc
import inspect
import itertools
import sys
import types
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator._support.user_code.stepped import unwrapped

# By asyncio function. A shielded task is no child, because it may outlive its caller.
_CREATES_CHILD: Final = {"gather": True, "TaskGroup.create_task": True, "shield": False}
_TASK_CREATION: Final = (
    "asyncio.",
    "shard_coordinator._support.user_code.",
    "shard_coordinator.executor.runs.",
)
_ASYNC: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_SLEEP: Final = asyncio.sleep.__code__
_HELD_TASKS_MAX: Final = 100  # a longer list in a generator is data, and is not searched


def read_task_creation(main: object, parent: object) -> tuple[bool, object]:
    """Return whether the new task is a child, and the code of the coroutine that creates it.

    A child is from `gather`, a task group or the body of either coroutine.
    """
    frame, is_child = inspect.currentframe(), None
    while frame and frame.f_globals.get("__name__", "").startswith(_TASK_CREATION):
        if is_child is None:
            is_child = _CREATES_CHILD.get(frame.f_code.co_qualname)
        frame = frame.f_back
    if frame and is_child is None:
        is_in_main = frame is getattr(main, "cr_frame", None)
        is_child = is_in_main or frame is getattr(parent, "cr_frame", None)
    while frame and not frame.f_code.co_flags & inspect.CO_COROUTINE:
        frame = frame.f_back
    return bool(is_child), frame and frame.f_code


def block_callers() -> list[object]:
    """Return the code of the coroutines through which the current task has reached `in_use`."""
    frame: Any = sys._getframe(4)  # noqa: SLF001 - documented; it skips the kit's own frames
    callers: list[object] = []
    while frame and ((is_async := (code := frame.f_code).co_flags & _ASYNC) or not callers):
        if is_async:
            callers.append(code)
        frame = frame.f_back
    return callers


def _await_chain(awaitable: Any) -> Iterator[tuple[object, object]]:
    """Yield a suspended coroutine and those that it awaits, each with its code."""
    while True:
        if type(awaitable).__name__ == "async_generator_asend":  # no attribute has its generator
            generator = gc.get_referents(awaitable)[0]
            yield generator, generator.ag_code
            awaitable = generator.ag_await
        elif hasattr(awaitable, "cr_code"):
            yield unwrapped(awaitable), awaitable.cr_code
            awaitable = awaitable.cr_await
        else:
            return


def semaphore_caller(coroutine: object, method: Any = asyncio.Semaphore.acquire) -> object:
    """Return the code that awaits this method in a suspended coroutine, if any."""
    for (_, caller), (_, called) in itertools.pairwise(_await_chain(coroutine)):
        if called is method.__code__:
            return caller
    return None


def is_sleeping(coroutine: object) -> bool:
    """Whether a coroutine is suspended in `asyncio.sleep`, and so waits for no other task."""
    return any(code is _SLEEP for _, code in _await_chain(coroutine))


def holds_lock(coroutine: object) -> bool:
    """Whether a suspended coroutine is in the body of an `async with` of a lock or semaphore."""
    chain = list(_await_chain(coroutine))
    # A frame keeps the `__aexit__` of each such statement, also while it awaits `__aenter__`.
    parts = (part for one, _ in chain for part in gc.get_referents(one))
    functions = (part.__func__ if type(part) is types.MethodType else part for part in parts)
    exits = sum(function is asyncio.Lock.__aexit__ for function in functions)
    return exits > sum(code is asyncio.Lock.__aenter__.__code__ for _, code in chain)


def held_tasks(generator: Any) -> set[asyncio.Task[Any]]:
    """Return the unfinished tasks in a generator's own variables, also in a list, tuple or set."""
    tasks: set[asyncio.Task[Any]] = set()
    if generator.ag_frame is None:  # a state generator has rejected its key
        return tasks
    for name, value in generator.ag_frame.f_locals.items():
        if name not in generator.ag_code.co_freevars:  # those are shared with other shards
            is_small = type(value) in {list, tuple, set} and len(value) <= _HELD_TASKS_MAX
            items = tuple(value) if is_small else (value,)
            tasks.update(item for item in items if type(item) is asyncio.Task and not item.done())
    return tasks
