"""Lets a balancing move wait for a command to end, as for other running work.

Only the stop signal tells how long a command needs. A stop that has begun cannot be withdrawn, so
it would have to kill a slow command. A balancing move therefore sends the signal before its stop
begins, and the command's end counts as the shard's work.

The move is not withdrawn if that takes long. A command that has got its signal may do no more work,
and may never end, so balancing would put one shard after another out of service. After a minute,
the stop begins, with its usual time until SIGKILL.
"""

import threading
from collections.abc import Callable
from typing import Final, Self

from shard_coordinator.ownership.activity import Activity, Use

MOVE_WAIT_S: Final = 60.0  # as for a task that was asked to return


class CommandEnding(Use):
    """The time from a command's stop signal to its end, for as long as nothing requires a stop."""

    may_be_connection = False
    may_make_busy = False

    def __init__(self, activity: Activity, on_begin: Callable[[], object]) -> None:
        """`on_begin` is called in any thread, when the command must get its signal."""
        self.has_begun = False
        self._activity: Final = activity
        self._on_begin: Final = on_begin
        self._lock: Final = threading.Lock()  # a task in a thread has an event loop of its own

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it. The stop itself has its own limit for the command."""
        return not self.ends_with_stop

    @property
    def ends_with_stop(self) -> bool:
        """Whether the stop that cancels the command's task is due."""
        return self._activity.is_wanted or self._activity.age_s(self) >= MOVE_WAIT_S

    @property
    def what(self) -> str:
        """A short description for operators."""
        return "a command that was asked to stop"

    def begin(self) -> None:
        """Ask the command to end, unless it has been asked or has ended."""
        with self._lock:
            if not self.has_begun and self in self._activity.commands:
                self.has_begun = True
                self._activity.begin(self)
                self._on_begin()

    def __enter__(self) -> Self:
        self._activity.commands[self] = self.begin
        return self

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            del self._activity.commands[self]
            if self.has_begun:
                self._activity.end(self)
