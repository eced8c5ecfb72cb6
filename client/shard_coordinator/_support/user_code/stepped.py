"""The wrapper that sees each step of a user's coroutine, to measure, pause or follow it."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any

Resume = Callable[[Any], Any]


class Stepped[T](Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """A coroutine whose steps call `step(resume, error)`, which returns what to wait for.

    `resume(error)` runs a step of `inner`. `step` must then delete `error`, whose traceback refers
    to its frame, or that cycle would keep the error alive.
    """

    def __init__(self, inner: Any, step: Callable[[Resume, Any], Any]) -> None:
        self._inner, self._step = inner, step

    def send(self, value: Any = None, /) -> Any:
        """Run until the next suspension."""
        return self._step(self._inner.send, value)

    __next__ = send  # the inherited method would add a call to every step

    def throw(self, error: Any, value: Any = None, _traceback: Any = None, /) -> Any:
        """Raise inside the coroutine, and run until the next suspension."""
        try:
            return self._step(self._inner.throw, value or error)  # with a value, `error` is a type
        finally:
            del error, value

    def close(self) -> None:
        """Close the coroutine without `step`, because the garbage collector can call this."""
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._inner, attribute)  # task reprs and stack dumps read `cr_frame`


class Suspended[T](Stepped[T]):
    """Continues a coroutine whose first step has run without `step`, and has returned `waiter`.

    Await it at once. A coroutine that ends in its first step thus needs no wrapper.
    """

    def __init__(self, inner: Any, step: Callable[[Resume, Any], Any], waiter: Any) -> None:
        self._inner, self._step, self._waiters = inner, step, [waiter]

    def send(self, value: Any = None, /) -> Any:
        """Pass the waiter on to the task, and later run until the next suspension."""
        return self._waiters.pop() if self._waiters else self._step(self._inner.send, value)

    __next__ = send


def unwrapped(coroutine: object) -> object:
    """Return the user's coroutine inside any `Stepped`."""
    while isinstance(coroutine, Stepped):
        coroutine = coroutine._inner  # noqa: SLF001 - this module's class
    return coroutine


def suspension() -> Any:
    """Return a new future, for which the task waits if a step returns it."""
    return next(asyncio.get_running_loop().create_future().__await__())
