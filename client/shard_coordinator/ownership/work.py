"""Answers "which work is this?", and decides whether that work may begin a block during a stop.

A request, a job and a block each run their code inside a `Work`. `running_work` lists those around
the running code, also in the tasks and threads that it starts.

A stop waits for its shard's work, and closes the shard if that takes long. The work may by then
have made half of a change, and need a further block for the other half. To refuse that block would
save half of the change. But to admit every block would let a loop of blocks run into the time
limit, and be cancelled in the middle of an item. So work may begin blocks until it looks like a
loop: see `Work.admits`.

A *step* is something that the work has done, and that a repetition would do again: a block that has
ended, a use of a key whose changes were not discarded, a request of its own, or a read of the
shard's state, which it can then change unseen. `requests.py` says what follows from a step.
"""

import asyncio
import logging
import threading
from typing import Any, Final, Self

from shard_coordinator._support.contexts import running_work
from shard_coordinator._support.green_threads import running_loop
from shard_coordinator.errors import Misdirected
from shard_coordinator.ownership.activity import Activity, Use

_log: Final = logging.getLogger("shard_coordinator.keeper")

# Work counts as a loop once so many of its blocks have ended, or they have taken so long in all.
_LOOP_BLOCKS: Final = 4
_LOOP_S: Final = 1.0


def open_work() -> tuple[Work, ...]:
    """Return the work around the running code, of any shard, the outermost first."""
    around = running_work.get()
    if len(around) <= 1:  # the usual cases
        return () if not around or around[0].use is None else around
    return tuple([work for work in around if work.use is not None])


def has_entry(around: tuple[Work, ...]) -> bool:
    """Whether any of this work `is_entry`. A block outside all such work is a server's request."""
    return around[0].is_entry or any(work.is_entry for work in around)


def note_step() -> None:
    """Record that the running work may have had an effect."""
    for work in running_work.get():
        work.has_step = True


def refusal(detail: str, *, is_temporary: bool = False) -> Misdirected:
    """Return the error with which the kit refuses something that running work has asked for.

    It `is_temporary` if the same request may succeed next time, even on the same run of its shard.
    """
    error = Misdirected(detail)
    error._is_from_kit, error._is_temporary = True, is_temporary  # noqa: SLF001 - internal
    return error


def is_temporary_refusal(error: Misdirected) -> bool:
    """Whether `refusal` has made the error with `is_temporary`."""
    return error._is_temporary  # noqa: SLF001 - as above


def is_refusal(error: BaseException | None) -> bool:
    """Whether `refusal` has made the error, or all errors of the group."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_refusal, error.exceptions))
    return isinstance(error, Misdirected) and error._is_from_kit  # noqa: SLF001 - as above


class Work:
    """The code that runs under one `Use`. As a context manager, it also begins and ends that use.

    It drops the use at its end, so a task that outlives it keeps little alive.
    """

    __slots__ = (
        "_blocks_ended",
        "_blocks_s",
        "activity",
        "around",
        "has_step",
        "inner",
        "task",
        "thread_id",
        "use",
    )

    is_entry = False
    """Whether it is a request, a job or a task's thread, and not just a block."""
    is_job = False

    def __init__(self, activity: Activity, use: Use, around: tuple[Work, ...]) -> None:
        self.activity: Final = activity
        self.use: Use | None = use
        """None once it has ended."""
        self.around = around
        """The `open_work` at its beginning."""
        self.inner: set[Work] | None = use.inner_work
        self.has_step = False
        self.task: asyncio.Task[Any] | None = None
        """The task that has claimed it."""
        self.thread_id: int | None = None
        """The thread that has claimed it, if no task has."""
        self._blocks_ended, self._blocks_s = 0, 0.0

    def claim(self) -> None:
        """Make the running code, and the tasks and threads that it starts, part of this work."""
        running_work.set(self.around + (self,))  # noqa: RUF005 - faster, and each block does it
        loop = running_loop()
        self.task = None if loop is None else asyncio.current_task(loop)
        if self.task is None:
            self.thread_id = threading.get_ident()
        for outer in self.around:
            if outer.inner is not None:
                outer.inner.add(self)

    def release(self) -> None:
        """Undo `claim`, in any context."""
        for outer in self.around:
            if outer.inner is not None:
                outer.inner.discard(self)
        # Without `around`, blocks that each start their successor form no chain.
        self.use, self.task, self.around = None, None, ()

    def __enter__(self) -> Self:
        self.claim()
        if self.use is not None:
            self.activity.begin(self.use)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if (use := self.use) is None:
            return
        if error is not None and self._is_refused_halfway(error):
            self._report_refusal(use)
        self.release()
        use.end_in(self.activity, error, self.activity.clock())

    def _is_refused_halfway(self, error: BaseException) -> bool:
        is_repeatable = self.use is None or self.use.is_repeatable
        return self.has_step and not is_repeatable and is_refusal(error)

    def _report_refusal(self, use: Use) -> None:
        """Report it like an interruption, unless it has had one, or no stop has caused it."""
        activity = self.activity
        is_outermost = all(outer.activity is not activity for outer in self.around)
        if is_outermost and not use.is_counted and (activity.is_wanted or activity.is_stopping):
            _log.warning("work_interrupted_by_shard_stop what=%r", use.what)
            activity.stop_record.note_doubt("work was refused halfway")
            activity.stop_record.count_interruption()

    # Blocks inside it

    def admits(self, block: Use) -> bool:
        """Whether the block begins although the shard is stopping. Called in the block's thread.

        The scope of a shard's task decides about that task's blocks; see `ShardTaskScope.admits`.
        A task that stops itself also claims requests' blocks, but only until it has returned. So
        the scope decides only if it has both blocks.
        """
        use = self.use
        if use is None or not self.activity.is_open(block):
            return False
        if use.scope is not None and block.scope is not None:
            return False
        is_looping = self._blocks_ended >= _LOOP_BLOCKS or self._blocks_s >= _LOOP_S
        return self.activity.is_open(use) and use.admits_late(block, is_looping=is_looping)

    def note_block_end(self, duration_s: float, error: BaseException | None) -> None:
        """Record the end of an `in_use` block that was admitted inside this work."""
        self._blocks_ended += 1
        self._blocks_s += duration_s
        self.has_step |= not isinstance(error, Misdirected)


class JobWork(Work):
    """One run of a scheduled job. It is inside no other work, whichever code has woken it."""

    __slots__ = ()
    is_entry = is_job = True

    def __init__(self, activity: Activity, use: Use) -> None:
        super().__init__(activity, use, ())


class TaskThread(Work):
    """The thread of a plain task function. It only tells the task's blocks from requests."""

    __slots__ = ()
    is_entry = True
