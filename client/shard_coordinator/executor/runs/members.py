"""Follows one task of a run: what became of its cancellation, and whether its error was seen."""

import asyncio
import enum
import weakref
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator.executor.deadlines import NEVER


class Role(enum.Enum):
    """What the end of the run does with a task."""

    OWNED = enum.auto()  # it is cancelled and awaited
    CLOSER = enum.auto()  # it closes an async generator, so it is only awaited
    SHARED = enum.auto()  # it is awaited only if the run's own code cancels it


class Member:
    """A task that was started in a run's context.

    A `finally` or `except` block keeps its `CancelledError` alive until the block ends. A task that
    has resumed since it was cancelled, and whose error no longer exists, has therefore lost the
    cancellation. An error that something else refers to counts as clean-up.
    """

    task: asyncio.Task[Any]
    lost_at = NEVER  # when the loss of its cancellation was noticed
    was_cancelled = False  # by the run, which does that once unless it is lost or late
    was_refused = False  # `in_use` has raised a cancellation in it
    _earlier_requests = 0  # the part of `task.cancelling()` that is not about this stop
    _delivered_requests = 0  # `task.cancelling()` when it last resumed
    _errors: tuple[weakref.ref[BaseException], ...] = ()

    def __init__(self, role: Role, parent: "Member | None") -> None:
        self.role: Final = role
        # Weak, or tasks that each start their successor would form an endless chain.
        self._parent: Final = None if parent is None else weakref.ref(parent)
        self.helps_clean_up: bool = role is Role.CLOSER
        if parent is not None and (parent.helps_clean_up or parent.is_cancelled):
            self.helps_clean_up = True

    def ancestors(self) -> Iterator["Member"]:
        """Yield the task that started this one, and so on."""
        member: Member | None = self
        while member and member._parent and (member := member._parent()):  # noqa: SLF001
            yield member

    @property
    def is_cancelled(self) -> bool:
        """Whether it was asked to end, and has not declined with `Task.uncancel`."""
        return self.was_refused or self.task.cancelling() > self._earlier_requests

    @property
    def is_handling_cancellation(self) -> bool:
        """Whether a `CancelledError` that was raised in it still exists."""
        return any(error() is not None for error in self._errors)

    @property
    def has_lost_cancellation(self) -> bool:
        """Whether it goes on as if it had not been cancelled."""
        was_delivered = self._delivered_requests >= self.task.cancelling()
        return self.is_cancelled and was_delivered and not self.is_handling_cancellation

    def ignore_earlier_cancellations(self) -> None:
        """Leave a shared task alone that has survived a cancellation before the stop."""
        if self.has_lost_cancellation and not self.was_refused:
            self._earlier_requests = self.task.cancelling()

    def note_step(self, error: BaseException | None) -> None:
        """Record that the task goes on, with this error raised in it."""
        self._delivered_requests = self.task.cancelling()
        if isinstance(error, asyncio.CancelledError):
            existing = (earlier for earlier in self._errors if earlier() is not None)
            self._errors = (*existing, weakref.ref(error))

    def refusal(self) -> asyncio.CancelledError:
        """Return a cancellation to raise in the task, which is running."""
        error = asyncio.CancelledError()
        self.was_refused = True
        self.note_step(error)
        return error

    def cancel(self) -> None:
        """Cancel the task, also if that has happened before."""
        self.was_cancelled, self.lost_at = True, NEVER
        self.task.cancel()


class TaskError:
    """The error with which a task is ending. asyncio has no public way to ask who has seen it."""

    def __init__(self, task: Any, error: Exception) -> None:
        """Call this in the generator of the task's `Stepped`."""
        self.error: Final = error
        self._traceback: Final = error.__traceback__
        self._was_asked_for = False
        self._exception: Final = task.exception
        task.exception = self._ask

    def _ask(self) -> Any:
        self._was_asked_for = True
        return self._exception()

    @property
    def was_observed(self) -> bool:
        """Whether any code has awaited the task, or called its `result` or `exception`."""
        # `Stepped` adds one entry to the traceback, and raising the error again adds more.
        traceback = self.error.__traceback__
        was_raised_again = traceback is None or traceback.tb_next is not self._traceback
        return self._was_asked_for or was_raised_again
