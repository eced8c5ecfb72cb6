"""Errors that name the remedy when `with` and `async with` are confused."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Final, NoReturn, ParamSpec, TypeVar

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., object])

_ENDED: Final = object()


class WrongWithError(TypeError, AttributeError):
    """A TypeError like Python's own, for which `hasattr` still returns False."""


class WrongWith:
    """Takes the place of the `__enter__` or `__aenter__` that a class does not support.

    A method that raises would mislead code that tests which kind of context manager it has.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy: Final = remedy

    def __get__(self, instance: object, owner: type | None = None) -> NoReturn:
        raise WrongWithError(self._remedy)


class InUse:
    """The result of `Shard.in_use`: a context manager that is also a decorator.

    It runs the generator itself, because the result of `contextlib.contextmanager` takes no
    `__aenter__`, and a wrapper around that would slow down every block.
    """

    __slots__ = ("_args", "_generator", "_options", "_steps")
    __aenter__ = WrongWith(
        "write `with shard.in_use():` without `async`; the block may still contain `await`"
    )

    def __init__(self, generator: Any, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._generator, self._args, self._options = generator, args, options
        self._steps: Final = generator(*args, **options)

    def __enter__(self) -> None:
        if self._steps.gi_suspended or next(self._steps, _ENDED) is _ENDED:
            raise RuntimeError("call `in_use()` again for each block")

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            next(self._steps, None)
            return
        error = kind() if error is None else error
        try:
            self._steps.throw(error)
        except BaseException as raised:
            # A generator turns a `StopIteration` into a `RuntimeError`.
            is_converted = isinstance(error, StopIteration) and raised.__cause__ is error
            if raised is not error and not is_converted:
                raise
            error.__traceback__ = trace  # without this frame, which refers to the error

    def __call__(self, function: F) -> F:
        """Run each call of the function in a block."""
        manager = contextlib.contextmanager(self._generator)(*self._args, **self._options)
        return manager(function)


def in_use_manager(generator: Callable[P, Iterator[None]]) -> Callable[P, InUse]:
    """Like `contextlib.contextmanager`, for an `in_use` method. It must suppress no error."""

    @functools.wraps(generator)
    def in_use(*args: P.args, **options: P.kwargs) -> InUse:
        return InUse(generator, args, options)

    return in_use
