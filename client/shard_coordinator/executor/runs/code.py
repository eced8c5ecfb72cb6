"""Holds the code that the user has registered for shards, and creates its runs."""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator.executor.runs.callbacks import CallbackRun, ShardCallback
from shard_coordinator.executor.runs.generators import GeneratorRun, ShardGenerator
from shard_coordinator.executor.runs.inference.child_errors import ChildError
from shard_coordinator.executor.runs.inference.scope import InferringScope
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.self_stopping import SelfStoppingScope
from shard_coordinator.executor.runs.state import OpenState, StateRun
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.executor.runs.task_scope import TaskScope
from shard_coordinator.executor.runs.tasks import (
    ShardTask,
    TaskInputs,
    TaskRun,
    require_task_function,
)
from shard_coordinator.executor.runs.threads import in_one_thread
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.shard import Shard


class ShardCode:
    """An executor's pair of callbacks, generator or task, and its `state`."""

    def __init__(
        self,
        on_start: ShardCallback | None,
        on_stop: ShardCallback | None,
        on_prepare: ShardCallback | None = None,
    ) -> None:
        if (on_start is None) != (on_stop is None):
            raise ValueError("pass both `on_start` and `on_stop`, or use `@executor.shard`")
        self.on_start: Final = on_start
        self.on_stop: Final = on_stop
        self.on_prepare: Final = on_prepare
        self.survivors: Final = Survivors()
        self.child_errors: Final[dict[ChildError, str]] = {}  # unretrieved, with their shards' keys
        self.starts_in_thread = False  # such a start cannot be cancelled
        self.is_leaving = False  # the executor is, so no run is restarted
        self._new_run: Callable[[Shard], Run] | None = None
        self._open_state: OpenState | None = None
        self.has_task = False
        if on_start is not None and on_stop is not None:
            self.starts_in_thread = not is_async(on_start)
            self._new_run = partial(CallbackRun, on_start, on_stop, self.survivors)

    def register_state(self, open_state: OpenState, *, starts_in_thread: bool) -> None:
        """Set what each shard opens before its task, and closes after it."""
        if self.on_start is not None:
            raise ValueError("`state` replaces `on_start` and `on_stop`; pass only one of them")
        self._open_state, self.starts_in_thread = open_state, starts_in_thread

    def register_generator(self, function: ShardGenerator, concurrency: int) -> None:
        """Set the generator function to run for each shard."""
        if self.on_start is not None:
            raise RuntimeError("cannot combine `@executor.shard` with `on_start` and `on_stop`")
        if self._open_state is not None:
            raise RuntimeError("`state` replaces `@executor.shard`; use only one of them")
        if self.has_task:
            raise RuntimeError(
                "cannot combine `@executor.shard` with `@executor.task`; pass the generator as the"
                " executor's `state`"
            )
        generate: Any = function
        self.starts_in_thread = inspect.isgeneratorfunction(function)
        if self.starts_in_thread:
            generate = in_one_thread(generate, concurrency=concurrency)
        elif not inspect.isasyncgenfunction(function):
            raise TypeError(
                f"{function!r} must be a generator function that yields once;"
                " register other functions with `@executor.task`"
            )
        self._new_run = lambda shard: GeneratorRun(generate(shard), self.survivors, shard)

    def register_task(
        self,
        function: ShardTask,
        inputs: TaskInputs,
        recorder: LoadRecorder | None,
        count_interruption: Callable[[], object],
        *,
        owns_tasks: bool | None,
        stops_itself: bool,
    ) -> None:
        """Set the function to keep running for each shard."""
        if self._new_run is not None:
            raise RuntimeError(
                "cannot combine `@executor.task` with another task, `@executor.shard` or"
                " `on_start`; use an `asyncio.TaskGroup` to run several things for one shard,"
                " and the executor's `state` to load and save"
            )
        require_task_function(function, inputs)

        def new_scope(shard: Shard, on_error: Callable[[Exception], object]) -> TaskScope[Any]:
            survivors, errors = self.survivors, self.child_errors
            if stops_itself:
                return SelfStoppingScope(
                    survivors, shard, count_interruption, owns_tasks=owns_tasks
                )
            return InferringScope(survivors, errors, shard, on_error, owns_tasks=owns_tasks)

        self._new_run = partial(TaskRun, function, inputs, recorder, new_scope)
        self.has_task = True

    @property
    def is_empty(self) -> bool:
        """Whether no code is registered."""
        return self._new_run is None and self._open_state is None

    @property
    def has_task_or_generator(self) -> bool:
        """Whether a shard has code that can keep a `with` block open while it runs."""
        return not self.is_empty and self.on_start is None

    @property
    def starts_at_once(self) -> bool:
        """Whether a shard's start only creates its task."""
        return self.has_task and self._open_state is None

    def new_state_run(self, shard: Shard, stop_task: Callable[[], Awaitable[None]]) -> Run | None:
        """Return a run that holds the shard's state, if the executor has one."""
        if self._open_state is None:
            return None
        return StateRun(self._open_state, self.survivors, shard, stop_task)

    def new_run(self, shard: Shard) -> Run | None:
        """Return a run that has not started, or None if the shards only have state or jobs."""
        return None if self._new_run is None else self._new_run(shard)
