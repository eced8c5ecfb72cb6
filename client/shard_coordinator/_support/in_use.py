"""The context manager of an `in_use` block."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Final

_ENDED: Final = object()


class InUse:
    """The result of `Shard.in_use`: a context manager that is also a decorator.

    It runs the generator itself. The result of `contextlib.contextmanager` fails with an obscure
    AttributeError if it is entered twice, and a wrapper around it would slow down every block.
    """

    __slots__ = ("_args", "_generator", "_options", "_steps")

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

    def __call__[F: Callable[..., object]](self, function: F) -> F:
        """Run each call of the function in a block."""
        manager = contextlib.contextmanager(self._generator)(*self._args, **self._options)
        return manager(function)


def in_use_manager[**P](generator: Callable[P, Iterator[None]]) -> Callable[P, InUse]:
    """Like `contextlib.contextmanager`, for an `in_use` method. It must suppress no error."""

    @functools.wraps(generator)
    def in_use(*args: P.args, **options: P.kwargs) -> InUse:
        return InUse(generator, args, options)

    return in_use
