"""Follows one task of a run: who started it, and what became of its cancellation."""

import asyncio
import enum
import weakref
from collections.abc import Iterator
from typing import Any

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
    helps_clean_up = False  # it closes a generator, or a task that is ending has started it
    awaited: asyncio.Future[Any] | None = None  # while it is suspended
    started_in: object = None  # the code of the coroutine function that created it
    is_waiting_for_end = False  # its wait for a semaphore was withdrawn
    returns_if_cancelled = False  # a clean-up awaits it, and expects no cancellation
    is_paused = False  # a task that it started was refused a block; see `loops.py`
    is_cancellation_deferred = False  # until that pause ends
    has_just_started_task = False  # in its latest step
    # The order of a loop's turn, which shows whether it has a message at its semaphore.
    starts_workers = False  # a task that it started has ended a block
    has_just_got_slot = False  # its latest step followed a wait for a semaphore
    has_other_waits = False  # it has waited for something else, in which it may have fetched
    waits_after_slot = False  # it has got a slot, and then waited before it started a task
    began_without_wait = False  # in the step that gave its starter a slot, or another task
    checks_for_stop = False  # it has read `is_wanted_elsewhere`
    has_run = False
    has_stepped = False  # later than `has_run` if its first step had to wait
    held_error: BaseException | None = None  # its refusal, raised once `awaited` is done
    has_seen_stop = False  # so it may be cleaning up
    serves_others = False  # it is shared, and it or a task of it has worked for another shard
    lost_at = NEVER  # when the loss of its cancellation was noticed
    was_cancelled = False  # by the run, which does that once unless it is lost or late
    was_refused = False  # `in_use` has raised a cancellation in it
    _earlier_requests = 0  # the part of `task.cancelling()` that is not about this stop
    _delivered_requests = 0  # `task.cancelling()` when it last resumed
    _has_just_checked = False
    _errors: tuple[weakref.ref[BaseException], ...] = ()
    # Weak, or tasks that each start their successor would form an endless chain.
    _parent: "weakref.ref[Member] | None" = None
    _grandparent: "weakref.ref[Member] | None" = None

    def __init__(self, parent: "Member | None" = None, work: object = None) -> None:
        self.work = work
        if parent is not None:
            self._parent, self.is_from_callback = weakref.ref(parent), parent.is_from_callback
            self._grandparent = parent._parent  # noqa: SLF001 - the same class
            self.helps_clean_up = parent.helps_clean_up or parent.is_cancelled
            self.began_without_wait = parent.has_just_got_slot or parent.has_just_started_task

    def ancestors(self) -> Iterator["Member"]:
        """Yield the task that started this one, and so on."""
        member: Member | None = self
        while member and member._parent and (member := member._parent()):  # noqa: SLF001
            yield member

    def lineage(self) -> list["Member"]:
        """Return it and its ancestors, also past a parent that has only started it and ended."""
        line = [self, *self.ancestors()]
        reference = line[-1]._grandparent  # noqa: SLF001 - the same class
        older = reference and reference()
        return [*line, older, *older.ancestors()] if older else line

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
        return self.is_cancelled and self.was_delivered and not self.is_handling_cancellation

    @property
    def was_delivered(self) -> bool:
        """Whether it has resumed since each request to cancel it."""
        return self._delivered_requests >= self.task.cancelling()

    @property
    def will_check_for_stop(self) -> bool:
        """Whether it reads `is_wanted_elsewhere`, and may have taken a message since it did."""
        return self.checks_for_stop and not self._has_just_checked

    def note_stop_check(self) -> None:
        """Record that it reads `is_wanted_elsewhere`."""
        self.checks_for_stop = self._has_just_checked = True

    def ignore_earlier_cancellations(self) -> None:
        """Leave a shared task alone that has survived a cancellation before the stop."""
        if self.has_lost_cancellation and not self.was_refused:
            self._earlier_requests = self.task.cancelling()

    def note_wait_end(self, *, is_for_slot: bool, has_failed: bool) -> None:
        """Record what the task has waited for. Call this before `note_step`."""
        self.waits_after_slot |= self.has_just_got_slot and not self.has_just_started_task
        self.has_other_waits |= not is_for_slot
        self.has_just_got_slot = is_for_slot and not has_failed

    def note_step(self, error: BaseException | None) -> None:
        """Record that the task goes on, with this error raised in it."""
        self.awaited, self._delivered_requests = None, self.task.cancelling()
        self.has_just_started_task = self._has_just_checked = False
        self.has_stepped = True
        if error is not None and isinstance(error, asyncio.CancelledError):
            self.is_waiting_for_end = False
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

    def cancel_while_lost(self) -> None:
        """Repeat a lost cancellation, now and after each further step that loses it."""
        if self.has_lost_cancellation and not self.task.done():
            if self.awaited is not None:  # it wakes the task before it calls this
                self.awaited.add_done_callback(lambda _: self.cancel_while_lost())
            self.cancel()
