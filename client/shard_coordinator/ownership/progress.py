"""Two records of a shard that only its executor reads: its blocks, and its stop's threads."""

import math
from collections.abc import Callable


class BlockRecord:
    """How the shard's `in_use` blocks have ended, which shows whether a failing run does work."""

    __slots__ = ("awaits_retry", "done", "done_at", "has_any", "has_failed", "last_worker")

    def __init__(self) -> None:
        self.done, self.done_at = 0, -math.inf
        """How many have succeeded since a run last failed, and when one did."""
        self.has_any = False
        """Whether the program has ever called `Shard.in_use`."""
        self.has_failed = False
        """Whether the last of the run's blocks to end has raised an error."""
        self.awaits_retry = False
        """Whether work on the shard's `state` has failed, and its task has not restarted yet."""
        self.last_worker: object = None
        """Identifies the task or thread that last left a `Block`."""

    def count(self, error: BaseException | None, now: float) -> None:
        """Record how a block has ended. A cancelled one proves nothing."""
        if error is None:
            self.done += 1
            self.done_at, self.has_failed = now, False
        elif isinstance(error, Exception):
            self.has_failed = True

    def restart_count(self) -> None:
        """Begin the count of the next run, after a failure."""
        self.done, self.has_failed = 0, False


class ThreadWait:
    """Whether the shard's stop waits for threads, which no time limit can end."""

    __slots__ = ("is_all_that_is_left", "is_for_job", "on_begin")

    def __init__(self) -> None:
        self.is_all_that_is_left = False
        """Whether the stop has no code left to run, and only waits for calls in threads."""
        self.is_for_job = False
        """Whether it waits for a job's thread, which may go on for any time."""
        self.on_begin: Callable[[], object] = lambda: None

    def begin(self) -> None:
        """Set `is_all_that_is_left`, which lets another stop begin. Call this on the event loop."""
        self.is_all_that_is_left = True
        self.on_begin()

    def end(self) -> None:
        """Undo `begin`, because more stop code may follow."""
        self.is_all_that_is_left = False
