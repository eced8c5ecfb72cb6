"""Decides which context variables pass from one call of a store's function to the next.

One thread or task calls `load` and `save` for many shards. A function may set a variable to its
tenant, which the next shard's call must not see. It may also keep its connection in one, and would
then connect at every call if each had a new context. A context for each shard would hold a
connection for each shard.

Both kinds of function read the variable and then set it, so only the value tells them apart. Data,
such as a name, an ID or a record of those, ends with its call. An object that is equal only to
itself, such as a connection, stays with the thread or task, and so does whatever contains one.
"""

import enum
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from itertools import islice
from types import NoneType
from typing import Any, Final

from shard_coordinator._support.user_code.stepped import Stepped
from shard_coordinator.ownership.shard import Shard

_PARTS_MAX: Final = 1000  # a value with more parts, or with a cycle, stays


class _Kept:
    """The values that the last call has left."""

    def __init__(self) -> None:
        self._values: dict[ContextVar[Any], object] = {}

    def added_to(self, inherited: Context) -> Context:
        context = inherited.copy()
        for variable, value in self._values.items():
            context.run(variable.set, value)
        return context

    def take_from(self, context: Context, inherited: Context) -> None:
        self._values = {
            variable: value
            for variable, value in context.items()
            if value is not inherited.get(variable) and not _is_data(value)
        }


class _KeptByThread(_Kept, threading.local):
    pass


_of_thread: Final = _KeptByThread()
_of_task: Final = ContextVar[_Kept | None]("kept_by_store_functions", default=None)


def call_in_own_context[T](function: Callable[[], T]) -> T:
    """Call a plain function in a context that has only what this thread keeps."""
    context = _of_thread.added_to(Context())
    try:
        return context.run(function)
    finally:
        _of_thread.take_from(context, Context())


async def await_in_own_context[T](result: Awaitable[T]) -> T:
    """Await a function's result in a copy of the context, with what this task keeps."""
    if (kept := _of_task.get()) is None:
        _of_task.set(kept := _Kept())
    inherited = copy_context()
    context = kept.added_to(inherited)
    try:
        return await Stepped[T](_awaited(result), context.run)
    finally:
        kept.take_from(context, inherited)


async def _awaited[T](result: Awaitable[T]) -> T:
    return await result


def _is_data(value: object) -> bool:
    """Run none of the value's own code, which could load a lazy object."""
    parts = [value]
    for part in parts:
        kind = type(part)
        if issubclass(kind, NoneType | enum.Enum | Shard):
            continue
        if kind.__eq__ is object.__eq__ or callable(part) or len(parts) > _PARTS_MAX:
            return False
        parts += islice(_parts_of(part), _PARTS_MAX)
    return True


def _parts_of(value: Any) -> Iterable[object]:
    if issubclass(type(value), dict):
        return dict.values(value)
    for container in (list, tuple, set, frozenset, deque):
        if issubclass(type(value), container):
            return container.__iter__(value)
    attributes = object.__getstate__(value)
    return () if attributes is None else (attributes,)
