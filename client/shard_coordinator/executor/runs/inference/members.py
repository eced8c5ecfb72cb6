"""What the rules of this package record about each task of a run."""

import asyncio
import weakref

from shard_coordinator.executor.runs.inference.frame_rules import semaphore_caller
from shard_coordinator.executor.runs.members import Member


class WatchedMember(Member):
    """A task whose waits and starts show whether it is a loop, and whether it has a message."""

    started_in: object = None  # the code of the coroutine function that created it
    is_waiting_for_end = False  # its wait for a semaphore was withdrawn
    returns_if_cancelled = False  # a clean-up awaits it, and expects no cancellation
    is_paused = False  # a task that it started was refused a block; see `loops.py`
    is_cancellation_deferred = False  # until that pause ends
    has_just_started_task = False  # in its latest step
    # The order of a loop's turn, which shows whether it has a message at its semaphore.
    starts_workers = False  # a task that it started has ended a block
    has_worked = False  # it, or a thread that it called, has ended a block
    blockless_origins: frozenset[object] = frozenset()  # of its tasks that ended without a block
    has_just_got_slot = False  # its latest step followed a wait for a semaphore
    has_other_waits = False  # it has waited for something else, in which it may have fetched
    waits_after_slot = False  # it has got a slot, and then waited before it started a task
    began_without_wait = False  # in the step that gave its starter a slot, or another task
    checks_for_stop = False  # it has read `is_wanted_elsewhere`
    has_stepped = False  # later than `has_run` if its first step had to wait
    held_error: BaseException | None = None  # its refusal, raised once `awaited` is done
    has_seen_stop = False  # so it may be cleaning up
    serves_others = False  # it is shared, and it or a task of it has worked for another shard
    _has_just_checked = False
    _grandparent: weakref.ref[WatchedMember] | None = None

    def __init__(self, parent: WatchedMember | None = None, work: object = None) -> None:
        super().__init__(parent, work)
        if parent is not None:
            self._grandparent = parent._parent  # noqa: SLF001 - the same class
            self.began_without_wait = parent.has_just_got_slot or parent.has_just_started_task

    def lineage(self) -> list[WatchedMember]:
        """Return it and its ancestors, also past a parent that has only started it and ended."""
        line = [self, *self.ancestors()]
        reference = line[-1]._grandparent  # noqa: SLF001 - the same class
        older = reference and reference()
        return [*line, older, *older.ancestors()] if older else line

    @property
    def is_ending(self) -> bool:
        """Whether it needs no cancellation from the run."""
        return self.is_cancelled and not self.is_cancellation_deferred

    @property
    def may_be_saving(self) -> bool:
        """Whether it has had its notice of the stop, and has not ended."""
        return self.held_error is None and (self.has_seen_stop or super().may_be_saving)

    @property
    def will_check_for_stop(self) -> bool:
        """Whether it reads `is_wanted_elsewhere`, and may have taken a message since it did."""
        return self.checks_for_stop and not self._has_just_checked

    def note_stop_check(self) -> None:
        """Record that it reads `is_wanted_elsewhere`."""
        self.checks_for_stop = self._has_just_checked = True

    def note_step(self, error: BaseException | None) -> None:
        """Also record what the task has waited for."""
        if (self.starts_workers or not self.has_other_waits) and self.has_stepped:
            is_for_slot = semaphore_caller(self.work) is not None
            self.waits_after_slot |= self.has_just_got_slot and not self.has_just_started_task
            self.has_other_waits |= not is_for_slot
            self.has_just_got_slot = is_for_slot and error is None
        self.has_just_started_task = self._has_just_checked = False
        self.has_stepped = True
        if isinstance(error, asyncio.CancelledError):
            self.is_waiting_for_end = False
        super().note_step(error)

    def cancel_while_lost(self) -> None:
        """Repeat a lost cancellation, now and after each further step that loses it."""
        if self.has_lost_cancellation and not self.task.done():
            if self.awaited is not None:  # it wakes the task before it calls this
                self.awaited.add_done_callback(lambda _: self.cancel_while_lost())
            self.cancel()
