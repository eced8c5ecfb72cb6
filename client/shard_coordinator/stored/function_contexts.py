"""Decides which context variables pass from one call of a store's function to the next.

One thread or task calls `load` and `save` for many shards. A function may set a variable to its
tenant, which the next shard's call must not see. It may also keep its connection in one, and would
then connect at every call if each had a new context. A context for each shard would hold a
connection for each shard.

Both kinds of function read the variable and then set it, so only the value tells them apart. A
value stays with the thread or task if it can be closed, or holds something that can. All others end
with their call, because a needless connection costs less than another shard's tenant.
"""

import threading
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from itertools import islice
from typing import Any, Final

from shard_coordinator._support.user_code.stepped import Stepped
from shard_coordinator.ownership.shard import Shard

_DEPTH: Final = 2  # Django has its cache clients in a dict, in an object
_PARTS_MAX: Final = 32  # that are looked at in one value; a program has few connections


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
            if value is not inherited.get(variable) and _has_connection(value, _DEPTH)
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


def _has_connection(value: object, depth: int) -> bool:
    """Ask only the value's class, because a lazy object loads when it is asked."""
    if hasattr(type(value), "close") or hasattr(type(value), "aclose"):
        return True
    if not depth or type(value) is Shard:  # which has parts that can be closed
        return False
    return any(_has_connection(part, depth - 1) for part in islice(_parts_of(value), _PARTS_MAX))


def _parts_of(value: Any) -> Iterable[object]:
    if issubclass(type(value), dict):
        return dict.values(value)
    for container in (list, tuple):
        if issubclass(type(value), container):
            return container.__iter__(value)
    try:
        state: Any = object.__getstate__(value)  # its `__dict__`, or a pair of that and its slots
    except Exception:  # noqa: BLE001 - an empty slot calls the value's `__getattr__`
        return ()
    dicts = state if isinstance(state, tuple) else (state,)
    return [part for one in dicts if one for part in islice(one.values(), _PARTS_MAX)]
