"""Decides whether a shard's stop is clean.

It is clean if all of the shard's code got one notice of the stop, outside any block, then ended by
itself without an error, and left nothing running. A notice is a cancellation, a refused block, or a
sight of the stop, as in `is_wanted_elsewhere`. After its notice, any code may be saving, so a
second notice may cut a save.

Why the kit acts does not matter. The record is fed where tasks are cancelled (`Scope._cancel`),
work is interrupted (`WorkWait._cancel`), blocks are refused or end, and a task's step raises. A new
kind of stop therefore needs no rule of its own.
"""

import sys
import weakref
from collections.abc import Callable


class StopRecord:
    """What has happened to the code of one shard. Thread-safe, as each step is one operation."""

    __slots__ = ("_doubt", "_warned", "count_interruption")

    def __init__(self) -> None:
        self._warned: weakref.WeakSet[object] | None = None  # tasks and threads
        self._doubt = ""  # the first reason why the stop is not clean; it is never cleared
        self.count_interruption: Callable[[], object] = lambda: None
        """Adds to the executor's `work_interrupted_total`, from any thread."""

    def note_doubt(self, reason: str) -> None:
        """Record that work was cut, or that state may be lost."""
        self._doubt = self._doubt or reason

    def set_warned(self, worker: object, *, is_warned: bool) -> None:
        """Record whether a task or thread has seen the stop outside any block."""
        if self._warned is None:
            self._warned = weakref.WeakSet()
        if is_warned:
            self._warned.add(worker)
        else:
            self._warned.discard(worker)

    def forget_warnings(self) -> None:
        """Record that the move was withdrawn."""
        self._warned = None

    def note_refusal(self, worker: object, *, is_between_blocks: bool) -> None:
        """Record that a task was refused a block. Only a loop can lose nothing by that."""
        is_cleaning_up = worker in (self._warned or ()) or sys.exception() is not None
        if is_cleaning_up or not is_between_blocks:
            self.note_doubt("a block was refused")

    def why_unclean(self, *, has_failed: bool, has_survivors: bool, has_lease: bool) -> str:
        """Return an empty text if the stop that has just returned is clean."""
        if has_failed:
            return "its code has failed"
        if has_survivors:
            return "a task or a thread's call is still running"
        return self._doubt if has_lease else "its lease has ended"
