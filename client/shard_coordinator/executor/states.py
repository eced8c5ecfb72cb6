"""Gives a shard's task, jobs and requests the value of `Executor(state=...)`."""

import contextlib
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from typing import Any, Final, Protocol, runtime_checkable

from shard_coordinator._support.contexts import running_held_uses
from shard_coordinator._support.signatures import signature_of
from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.executor.jobs.job_calls import JobCalls
from shard_coordinator.executor.runs.state import OpenState, StateGenerator, generator_opener
from shard_coordinator.executor.runs.tasks import ShardTask, TaskInputs
from shard_coordinator.executor.state_file import FileMarks
from shard_coordinator.ownership.messages import once_store_of
from shard_coordinator.ownership.participants import StoreRequest
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import note_step, refusal

_log: Final = logging.getLogger("shard_coordinator.jobs")
_task_log: Final = logging.getLogger("shard_coordinator.bodies")


class HeldValue[T](Protocol):
    """What an executor needs of a `StoredValue`."""

    @property
    def value(self) -> T:
        """The current value."""

    def _follow(self, on_assigned: Callable[[object], object]) -> None:
        """Call this with each value that replaces it, in the thread that assigns it."""


@runtime_checkable
class StateStore[T](Protocol):
    """What an executor needs of a `Stored`."""

    def _hold(self, shard: Shard) -> AbstractAsyncContextManager[HeldValue[T]]:
        """Open the shard, and keep its own key loaded during the block."""

    def _file_marks(self) -> AbstractContextManager[FileMarks | None]:
        """Yield the marks of the store's SQLite file, if it has one."""

    def _use_for_job(self, shard: Shard) -> AbstractAsyncContextManager[HeldValue[T]]:
        """Use the shard's own key. The block ends once its changes are saved or discarded."""

    def _use_for_call(self, shard: Shard, *, is_write: bool) -> StoreRequest:
        """Use the shard's own key for a typed call."""

    def _may_hold_read(self, shard: Shard) -> bool:
        """Whether `_write_before_read` may return anything."""

    def _write_before_read(self, shard: Shard) -> Awaitable[object] | None:
        """Return the end of a write for which the answer to a read would have to wait."""


class ShardStates[T]:
    """The open states of one executor's shards."""

    def __init__(
        self, state: StateStore[T] | StateGenerator[T], concurrency: int, store: object = None
    ) -> None:
        """`store` is the one that a generator opens."""
        self._store: Final = state if isinstance(state, StateStore) else None
        self.is_store: Final = self._store is not None
        self.once_store: Final = once_store_of(state if store is None else store)
        """Where the handlers with `once` run."""
        if store is not None and (self.is_store or self.once_store is None):
            raise TypeError("`store` must be the SqlStore that the generator in `state` opens")
        self._job_calls: Final = JobCalls(_log)
        self._open: Final[OpenState] = (
            self._job_calls.closing_after_jobs(generator_opener(state, concurrency))
            if self._store is None
            else self._store._hold  # noqa: SLF001 - the protocol above
        )
        self._opened: Final[dict[Shard, Any]] = {}  # a value, or a store's `HeldValue`
        self._has_task_or_job = self._has_warned = False
        self.starts_in_thread: Final = inspect.isgeneratorfunction(state)
        self.on_closing: Callable[[Shard], object] = lambda _shard: None
        """Called after the shard's task has ended, while its state can still be read."""

    @contextlib.asynccontextmanager
    async def open(self, shard: Shard) -> AsyncIterator[bool]:
        """Load the shard's state, offer it during the block, and then save it.

        Yields whether a task, a job or a request can use the shard.
        """
        async with self._open(shard) as self._opened[shard]:
            try:
                yield self._has_task_or_job or self._opened[shard] is not None
            finally:
                self.on_closing(shard)
                del self._opened[shard]

    def file_marks(self) -> AbstractContextManager[FileMarks | None]:
        """Yield the marks of the SQLite file that has the states, if that is known."""
        return contextlib.nullcontext() if self._store is None else self._store._file_marks()  # noqa: SLF001 - as above

    def value(self, shard: Shard) -> T:
        """Return the shard's state. Thread-safe."""
        opened = self._require_open(shard)
        value: T = opened if self._store is None else opened.value
        note_step()
        if (held := running_held_uses.get()) is not None:
            held.has_state = True
        return value

    def is_none(self, shard: Shard) -> bool:
        """Whether the shard's generator has yielded nothing."""
        return self._opened.get(shard) is None

    def _require_open(self, shard: Shard) -> Any:
        try:
            return self._opened[shard]
        except KeyError:
            raise refusal(f"the state of {shard!r} is not loaded here") from None

    def task_inputs(self, function: ShardTask) -> TaskInputs:
        """Return the inputs that a task function names after the shard."""
        self._has_task_or_job = True
        try:
            names = list(signature_of(function).parameters)[1:]
        except TypeError, ValueError:  # `require_task_function` decides
            return {}
        self.check_inputs("the task", names)
        offered = {"state": self.value, "stored": self._require_open}
        if self._store is not None and "stored" not in names:
            offered["state"] = self._watched_value
        return {name: get for name, get in offered.items() if name in names}

    def _watched_value(self, shard: Shard) -> T:
        """Return the value for a task's run, and warn once if it is replaced during that run.

        To restart the task instead would cut those that read the current value each time.
        """
        value = self.value(shard)

        def warn(new_value: object) -> None:
            if new_value is not value and not self._has_warned:
                self._has_warned = True
                hint = "the task's `state` is still the old object; let the task take `stored`"
                _task_log.warning("state_replaced shard=%r hint=%s", shard.key, hint)

        is_constant = type(value).__hash__ not in (None, object.__hash__)
        if not is_constant:  # a task can only have taken a constant as its start
            self._require_open(shard)._follow(warn)  # noqa: SLF001 - the protocol above
        return value

    def with_inputs(self, job: Job) -> Job:
        """Return the job with access to the state."""
        self._has_task_or_job = True
        self.check_inputs(f"job {job.name!r}", job.inputs)
        return replace(job, call=self._job_calls.counting(job), open_inputs=self._job_inputs)

    def for_call(self, shard: Shard, *, is_write: bool) -> StoreRequest | None:
        """Return a typed call's use of the state, if that is a store."""
        if self._store is None:
            return None
        return self._store._use_for_call(shard, is_write=is_write)  # noqa: SLF001 - as above

    def may_hold_read(self, shard: Shard) -> bool:
        """Whether `wait_before_read` may wait."""
        return self._store is not None and self._store._may_hold_read(shard)  # noqa: SLF001 - as above

    async def wait_before_read(self, shard: Shard) -> None:
        """Hold a read that would wait anyway, so that it can still be refused without harm."""
        if self._store is not None and (written := self._store._write_before_read(shard)):  # noqa: SLF001
            await written

    def check_once(self, method: str) -> None:
        """Raise TypeError unless a method with `once` can be served."""
        if self.once_store is not None:
            self.once_store.check()
        elif self.is_store:
            raise no_once_store(method, "`state` is a Stored with your own functions")
        else:
            raise no_once_store(method, "`state` is a generator; pass its store as `store`")

    def check_inputs(self, what: str, names: Sequence[str]) -> None:
        """Raise TypeError if a function names an input that this state lacks."""
        if "stored" in names and self._store is None:
            raise TypeError(
                f"{what} takes `stored`, but `state` is not a `Stored`; let the generator yield"
                " a state that has the `StoredValue` of its `store.use` block"
            )

    @contextlib.asynccontextmanager
    async def _job_inputs(self, shard: Shard) -> AsyncIterator[dict[str, object]]:
        if self._store is None:
            yield {"state": self._require_open(shard)}  # no step, as the job may not take it
            return
        async with self._store._use_for_job(shard) as stored:  # noqa: SLF001 - as above
            yield {"state": stored.value, "stored": stored}


def no_once_store(method: str, cause: str) -> TypeError:
    """Return the error for a method with `once` that an executor cannot serve."""
    return TypeError(
        f"{method!r} has `once=True`, which needs a SqlStore that saves a call's ID in the same"
        f" commit as its change, but {cause}"
    )
