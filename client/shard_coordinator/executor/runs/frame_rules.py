"""Reads from stack frames which tasks belong to a shard, and which loops start a task per job.

Released programs rely on these rules: a pool that one shard's code opens must survive that shard,
and a loop whose jobs always overlap must move. Do not extend them, and use frames nowhere else.
"""

import asyncio
import inspect
from typing import Any, Final

# By asyncio function. A shielded task is no child, because it may outlive its caller.
_CREATES_CHILD: Final = {"gather": True, "TaskGroup.create_task": True, "shield": False}
_TASK_CREATION: Final = (
    "asyncio.",
    "shard_coordinator._support.user_code.",
    "shard_coordinator.executor.runs.",
)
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


def code_awaiting_slot(coroutine: Any) -> object:
    """Return the code that awaits `Semaphore.acquire` in a suspended coroutine, if any."""
    while (inner := getattr(coroutine, "cr_await", None)) is not None:
        if getattr(inner, "cr_code", None) is asyncio.Semaphore.acquire.__code__:
            return coroutine.cr_code
        coroutine = inner
    return None


def held_tasks(generator: Any) -> set[asyncio.Task[Any]]:
    """Return the unfinished tasks in a generator's own variables, also in a list, tuple or set."""
    tasks: set[asyncio.Task[Any]] = set()
    for name, value in generator.ag_frame.f_locals.items():
        if name not in generator.ag_code.co_freevars:  # those are shared with other shards
            is_small = type(value) in {list, tuple, set} and len(value) <= _HELD_TASKS_MAX
            items = tuple(value) if is_small else (value,)
            tasks.update(item for item in items if type(item) is asyncio.Task and not item.done())
    return tasks
