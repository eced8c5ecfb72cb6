"""Tells the executor's queue of stops that a shard's stop only waits for threads.

Only a few stops run at a time. A thread cannot be cancelled, so a stop that waits for one could
keep its slot for any time, and delay the saves of other shards. Such a stop gives its slot up.
"""

from collections.abc import Callable


class ThreadWait:
    """Whether the shard's stop waits for threads, which no time limit can end."""

    __slots__ = ("is_for_job", "is_only_waiting", "on_begin")

    def __init__(self) -> None:
        self.is_only_waiting = False
        """Whether the stop has no code left to run, and only waits for calls in threads."""
        self.is_for_job = False
        """Whether it waits for a job's thread, which may go on for any time."""
        self.on_begin: Callable[[], object] = lambda: None

    def begin(self) -> None:
        """Give up the stop's slot, so that another stop can begin. Call this on the event loop."""
        self.is_only_waiting = True
        self.on_begin()

    def end(self) -> None:
        """Undo `begin`, because more stop code may follow."""
        self.is_only_waiting = False
