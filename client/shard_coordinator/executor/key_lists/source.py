"""Calls the user's function that lists the keys."""

import inspect
import threading
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from typing import Any, Final

from shard_coordinator._support.parsing.keys import Key, as_list, is_valid_key
from shard_coordinator._support.user_code.callbacks import exit_as_error, is_async, run_callback
from shard_coordinator.executor.key_lists.listing import key_and_version
from shard_coordinator.executor.key_lists.problems import name_keys

type _Rows = Iterable[Any] | AsyncIterable[Any]  # keys, or rows of a key and a version
type KeySource = Iterable[Key] | Callable[[], _Rows | Awaitable[_Rows]]

_THREADS_MAX: Final = 8  # for a plain function that keeps hanging


class StrictKeys(tuple[str, ...]):
    """A list whose executor runs no other key, not even one that is held or cannot end.

    The command of `--shard` may ignore its key, so another shard would be a second copy of it.
    """

    __slots__ = ()


class RowReader:
    """Reads the rows of a `KeySource`."""

    def __init__(self, source: KeySource) -> None:
        """Raises TypeError or ValueError for a wrong constant list."""
        self._function: Final[Callable[[], Any]] = source if callable(source) else _constant(source)
        self._threads: Final = threading.Semaphore(_THREADS_MAX)

    async def read(self) -> list[object]:
        """Call the function. Raises what it raises."""
        function = self._function
        if is_async(function) or inspect.isasyncgenfunction(function):
            rows = function()
        else:
            # A thread that lasted would keep a thread-local session, whose open transaction can
            # return the same rows for ever.
            rows = await run_callback(self._read_in_thread)
        with exit_as_error():
            if inspect.isawaitable(rows):
                rows = await rows
            if isinstance(rows, AsyncIterable):
                return [row async for row in rows]
        return as_list(rows, "the function's result")

    def _read_in_thread(self) -> object:
        if not self._threads.acquire(blocking=False):
            raise TimeoutError(f"{_THREADS_MAX} earlier calls have not returned")
        try:
            rows = self._function()
            # A cursor or a lazy query works only in this thread.
            is_lazy = isinstance(rows, Iterable) and not inspect.isawaitable(rows)
            return as_list(rows, "the function's result") if is_lazy else rows
        finally:
            self._threads.release()


def _constant(source: Iterable[Key]) -> Callable[[], Awaitable[list[str]]]:
    if inspect.isawaitable(source):
        raise TypeError("pass the function that returns the keys, without calling it")
    keys = [key_and_version(row)[0] for row in as_list(source, "keys")]
    if invalid := {key for key in keys if not is_valid_key(key)}:
        raise ValueError(
            f"{name_keys(invalid)} not 1 to 256 bytes long, or with control characters"
        )

    async def constant() -> list[str]:
        return keys

    return constant
