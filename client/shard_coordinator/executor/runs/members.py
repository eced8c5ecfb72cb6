"""Follows one task of a run: who started it, and what became of its cancellation."""

import asyncio
import enum
import weakref
from collections.abc import Iterator
from typing import Any, Self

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
    role = Role.SHARED
    is_from_library = True  # only `owns_tasks` can make it a child
    is_from_callback = True  # a pooled connection calls back in the context of its opener's run
    is_background = False  # the start of a generator or of callbacks has created it
    helps_clean_up = False  # it closes a generator, or a task that is ending has started it
    awaited: asyncio.Future[Any] | None = None  # while it is suspended
    has_run = False
    lost_at = NEVER  # when the loss of its cancellation was noticed
    was_cancelled = False  # by the run, which does that once unless it is lost or late
    was_refused = False  # `in_use` has raised a cancellation in it
    _earlier_requests = 0  # the part of `task.cancelling()` that is not about this stop
    _delivered_requests = 0  # `task.cancelling()` when it last resumed
    _errors: tuple[weakref.ref[BaseException], ...] = ()
    # Weak, or tasks that each start their successor would form an endless chain.
    _parent: weakref.ref[Any] | None = None

    def __init__(self, parent: Member | None = None, work: object = None) -> None:
        self.work = work
        if parent is not None:
            self._parent, self.is_from_callback = weakref.ref(parent), parent.is_from_callback
            self.helps_clean_up = parent.helps_clean_up or parent.is_cancelled

    def ancestors(self) -> Iterator[Self]:
        """Yield the task that started this one, and so on."""
        member: Self | None = self
        while member and member._parent and (member := member._parent()):  # noqa: SLF001
            yield member

    @property
    def is_cancelled(self) -> bool:
        """Whether it was asked to end, and has not declined with `Task.uncancel`."""
        return self.was_refused or self.task.cancelling() > self._earlier_requests

    @property
    def is_ending(self) -> bool:
        """Whether it needs no cancellation from the run."""
        return self.is_cancelled

    @property
    def may_be_saving(self) -> bool:
        """Whether it has had its notice of the stop, or helps a task that has."""
        return self.is_ending or self.helps_clean_up

    @property
    def is_handling_cancellation(self) -> bool:
        """Whether a `CancelledError` that was raised in it still exists."""
        return any(error() is not None for error in self._errors)

    @property
    def has_lost_cancellation(self) -> bool:
        """Whether it goes on as if it had not been cancelled."""
        return self.is_cancelled and self.was_delivered and not self.is_handling_cancellation

    @property
    def was_delivered(self) -> bool:
        """Whether it has resumed since each request to cancel it."""
        return self._delivered_requests >= self.task.cancelling()

    def ignore_earlier_cancellations(self) -> None:
        """Leave a shared task alone that has survived a cancellation before the stop."""
        if self.has_lost_cancellation and not self.was_refused:
            self._earlier_requests = self.task.cancelling()

    def note_step(self, error: BaseException | None) -> None:
        """Record that the task goes on, with this error raised in it."""
        self.awaited, self._delivered_requests = None, self.task.cancelling()
        if error is not None and isinstance(error, asyncio.CancelledError):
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
