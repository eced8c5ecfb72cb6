"""The base of the wrappers that see each step of a user's coroutine."""

import inspect
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

T = TypeVar("T")


class Stepped(Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """A coroutine that runs `steps`, a generator which drives the coroutine `inner`.

    A class instead of an `async def`, so that a task that is cancelled before its first step
    still closes the inner coroutine.
    """

    def __init__(self, inner: Coroutine[Any, Any, T], steps: Generator[Any, Any, T]) -> None:
        self._inner = inner
        self._steps = steps

    def send(self, value: Any, /) -> Any:
        """Run until the next suspension."""
        return self._steps.send(value)

    def __next__(self) -> Any:
        return self._steps.send(None)  # the inherited method would add a call to every step

    def throw(self, *error: Any) -> Any:
        """Raise inside the coroutine, and run until the next suspension."""
        try:
            if inspect.getgeneratorstate(self._steps) == inspect.GEN_CREATED:
                return self._inner.throw(*error)
            return self._steps.throw(*error)
        finally:
            del error  # its traceback refers to this frame, and the cycle would keep it alive

    def close(self) -> None:
        """Close the coroutine."""
        self._steps.close()
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._inner, attribute)  # task reprs and stack dumps read `cr_frame`
