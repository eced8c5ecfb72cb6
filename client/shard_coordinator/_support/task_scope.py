"""Cancels a shard's task once, at a moment when that interrupts neither work nor clean-up.

A second cancellation would cut the task's `finally` short, and with it the last save. So would a
first one that reaches a task which has seen the stop coming and is already saving.
"""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Callable
from typing import Any, Final

_log: Final = logging.getLogger("client.bodies")

OWN_END_S: Final = 5.0  # how long code that has seen the stop may take to end by itself
_POLL_S: Final = 0.05

current_scope: Final = contextvars.ContextVar["TaskScope | None"]("task_scope", default=None)
"""The scope of the running code. The tasks and threads that it starts inherit it."""


class TaskScope:
    """One run of an async `@executor.task` function, and the tasks that it has started."""

    task: asyncio.Task[Any]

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
        self._key: Final = key
        self._has_work: Final = has_work
        self._lease_left_s: Final = lease_left_s
        self._loop: Final = asyncio.get_running_loop()
        self._ending: Final[set[asyncio.Task[Any]]] = set()  # those that have seen the stop
        self._ended_at: float | None = None  # the first call of `end`
        self._timer: asyncio.TimerHandle | None = None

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
            if self.is_cancelled:
                return
            self.is_cancelled = True
        else:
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
        self._review()

    def _review(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._ended_at is None or self.is_cancelled or self.task.done():
            return
        is_in_time = self._loop.time() < self._ended_at + OWN_END_S and self._lease_left_s() > 0
        if self._has_work() or (self._ending and is_in_time):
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
