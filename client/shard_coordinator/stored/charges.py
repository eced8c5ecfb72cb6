"""Charges a shard for loading and saving its keys, which happens outside its measured code."""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from shard_coordinator._support.user_code.thread_cpu import Measured, current
from shard_coordinator.ownership.shard import Shard


class Charges:
    """Measures work for one shard, once measured code has opened it or used one of its keys."""

    __slots__ = ("_name", "_step")

    def __init__(self, shard: Shard) -> None:
        self._name: Final = shard.namespace, shard.key
        self._step: Callable[..., Any] | None = None
        self.find_recorder()

    def find_recorder(self) -> None:
        """Use the recorder of the running code, which may be another shard's code."""
        if self._step is None and (account := current.thread.account) is not None:
            cpu, _ = account
            self._step = cpu.step_for(self._name)

    def call[A, T](self, function: Callable[[A], T], argument: A) -> T:
        """Call a function on the event loop."""
        account = current.thread.account
        if self._step is None or (account is not None and account[1] == self._name):
            return function(argument)  # in the second case, the caller is already measured
        result: T = self._step(function, argument)
        return result

    def measure[T](self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Wrap a coroutine."""
        return work if self._step is None else Measured(work, self._step)
