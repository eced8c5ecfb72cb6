"""Errors that name the remedy when `with` and `async with` are confused."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Final, NoReturn, ParamSpec, TypeVar, cast

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., object])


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
    """The result of `Shard.in_use`: a context manager that is also a decorator."""

    __slots__ = ("_manager",)
    __aenter__ = WrongWith(
        "write `with shard.in_use():` without `async`; the block may still contain `await`"
    )

    def __init__(self, manager: Any) -> None:
        self._manager: Final = manager

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._manager.__exit__(kind, error, trace)  # it never suppresses an error

    def __call__(self, function: F) -> F:
        """Run each call of the function in a block."""
        return cast("F", self._manager(function))


def in_use_manager(generator: Callable[P, Iterator[None]]) -> Callable[P, InUse]:
    """Like `contextlib.contextmanager`, for an `in_use` method."""
    create = contextlib.contextmanager(generator)

    @functools.wraps(generator)
    def in_use(*args: P.args, **options: P.kwargs) -> InUse:
        return InUse(create(*args, **options))

    return in_use
