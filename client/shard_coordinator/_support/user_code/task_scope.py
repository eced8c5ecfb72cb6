"""Cancels a shard's task once, at a moment when that interrupts neither work nor clean-up.

A second cancellation would cut the task's `finally` short, and with it the last save. So would a
first one that reaches a task which has seen the stop coming and is already saving.
"""

import asyncio
import contextlib
import contextvars
import logging
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

_log: Final = logging.getLogger("client.bodies")

OWN_END_S: Final = 5.0  # how long code that has seen the stop may take to end by itself
_POLL_S: Final = 0.05
# The functions whose caller awaits the tasks that they create.
_AWAITING_CODE: Final = (asyncio.gather.__code__, asyncio.TaskGroup.create_task.__code__)

current_scope: Final = contextvars.ContextVar["TaskScope | None"]("task_scope", default=None)
"""The scope of the running code. The tasks and threads that it starts inherit it."""


class TaskScope:
    """One run of an async `@executor.task` function, and the tasks that it has started."""

    task: asyncio.Task[Any]
    frame: FrameType | None = None  # of the function

    def __init__(
        self,
        key: str,
        owner: object,
        *,
        has_work: Callable[[], object],
        lease_left_s: Callable[[], float],
    ) -> None:
        self.owner: Final = owner  # the shard's `Activity`
        self.is_cancelled = False
        self.has_returned = False  # the function has ended, and `task` only awaits the children
        self._key: Final = key
        self._has_work: Final = has_work
        self._lease_left_s: Final = lease_left_s
        self._loop: Final = asyncio.get_running_loop()
        self._ending: Final[set[asyncio.Task[Any]]] = set()  # those that have seen the stop
        self._refused: Final[set[asyncio.Task[Any]]] = set()  # children that `refuse_work` ended
        self._children: Final[set[asyncio.Task[Any]]] = set()
        self._ended_at: float | None = None  # the first call of `end`
        self._timer: asyncio.TimerHandle | None = None

    def note_new_task(self, task: asyncio.Task[Any], factory_frame: FrameType | None) -> None:
        """Make a new task a child if it is part of the shard's work, so that it ends with the run.

        That excludes what other functions start with `create_task`, such as a connection pool's
        tasks, which all shards may share.
        """
        parent = _current_task()
        if parent is None or not (parent is self.task or parent in self._children):
            return
        frame = None if factory_frame is None else factory_frame.f_back
        while frame is not None and frame.f_globals.get("__name__", "").startswith("asyncio."):
            if frame.f_code is asyncio.shield.__code__:
                return
            if frame.f_code in _AWAITING_CODE:
                break
            frame = frame.f_back
        else:
            own_frames = (self.frame, getattr(parent.get_coro(), "cr_frame", None))
            if frame is None or frame not in own_frames:
                return
        self._children.add(task)
        task.add_done_callback(self._children.discard)

    async def end_children(self, *, waits_for_work: bool) -> Exception | None:
        """Cancel the children that the function has left running. Return an error of theirs.

        `asyncio.gather` leaves children behind if one fails, and does not await their clean-up.
        """
        self.has_returned, self.frame = True, None
        error, cancelled = None, set(self._refused)
        while children := {child for child in self._children if not child.done()}:
            if not (waits_for_work and self._has_work()):
                for child in children - cancelled:
                    if not child.cancelling():
                        child.cancel()
                cancelled |= children
            try:
                done, _ = await asyncio.wait(children, timeout=_POLL_S)
            except asyncio.CancelledError:
                for child in children:
                    child.cancel()
                raise
            for child in done:
                if not child.cancelled() and isinstance(child.exception(), Exception):
                    error = child.exception()
        return error if isinstance(error, Exception) else None

    def note_stop_seen(self) -> None:
        """Note that the current task knows of the stop, so it may be cleaning up from now on."""
        task = _current_task()
        if task is not None and task.get_loop() is self._loop and task not in self._ending:
            self._ending.add(task)
            task.add_done_callback(self._forget)

    def note_stop_unseen(self) -> None:
        """Undo `note_stop_seen` for the current task."""
        if (task := _current_task()) in self._ending:
            self._ending.remove(task)
            task.remove_done_callback(self._forget)

    def forget_stop(self) -> None:
        """Undo `note_stop_seen` for all tasks, because the move was withdrawn."""
        if self._ended_at is None:
            self._ending.clear()

    def is_cleaning_up(self) -> bool:
        """Whether the current task was cancelled, or knows of the stop."""
        return self.is_cancelled or _current_task() in self._ending

    def refuse_work(self) -> None:
        """End the run, because its code has asked for new work on a shard that is stopping.

        Raises `CancelledError`, which passes through the `except Exception` of a job loop. Returns
        in a thread, and in the clean-up that follows the cancellation.
        """
        task = _current_task()
        if task is None or task.get_loop() is not self._loop:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(self.end)
            return
        if task is self.task:
            # Without an error in progress, a library has swallowed the cancellation.
            if self.is_cancelled and sys.exception() is not None:
                return
            self.is_cancelled = True
        else:
            self._refused.add(task)
            self.note_stop_seen()
            self.end()
        raise asyncio.CancelledError

    def end(self) -> None:
        """Cancel the task as soon as it has no work, unless it ends by itself."""
        if self._ended_at is None:
            self._ended_at = self._loop.time()
            self._review()

    def cancel(self) -> None:
        """Cancel the task now, unless that has happened before."""
        if not self.is_cancelled:
            self.is_cancelled = True
            self.task.cancel()

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._ending.discard(task)
        self._refused.discard(task)
        self._review()

    def _review(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._ended_at is None or self.is_cancelled or self.has_returned:
            return
        is_in_time = self._loop.time() < self._ended_at + OWN_END_S
        is_cleaning_up = self._refused or (self._ending and is_in_time)
        if self._has_work() or (is_cleaning_up and self._lease_left_s() > 0):
            self._timer = self._loop.call_later(_POLL_S, self._review)
            return
        if self._ending:
            _log.warning(
                "task_cancelled_late shard=%r hint=%s",
                self._key,
                "it saw the stop but did not end in time, so its clean-up may be incomplete",
            )
        self.cancel()


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # a thread without an event loop
        return None
