"""The record of a shard's `in_use` blocks, which only its executor reads."""

import math


class BlockRecord:
    """How the shard's `in_use` blocks have ended, which shows whether a failing run does work."""

    __slots__ = ("awaits_retry", "done", "done_at", "has_any", "has_failed", "last_worker")

    def __init__(self) -> None:
        self.done = 0
        """How many blocks have succeeded since a run last failed."""
        self.done_at = -math.inf
        """When a block last succeeded."""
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
