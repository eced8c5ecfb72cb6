"""Ends a run of `@executor.task` between its blocks, at a moment that cuts no clean-up short.

Once the shard must move, each worker is refused its next block. The task is cancelled when no block
is left, and its remaining children when it has returned.
"""

import asyncio
import contextlib
import functools
import inspect
import logging
import sys
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final

from shard_coordinator._support.contexts import CreateTask, calling_task
from shard_coordinator._support.user_code.stepped import suspension, unwrapped
from shard_coordinator.errors import Misdirected
from shard_coordinator.executor.deadlines import NEVER, StopLimits
from shard_coordinator.executor.runs.inference.blocks import Blocks
from shard_coordinator.executor.runs.inference.child_errors import ChildError, ChildErrors
from shard_coordinator.executor.runs.inference.deadlock import is_deadlocked, waits_for_ever
from shard_coordinator.executor.runs.inference.frame_rules import (
    block_callers,
    read_task_creation,
    semaphore_caller,
)
from shard_coordinator.executor.runs.inference.loops import Loops, note_task_end
from shard_coordinator.executor.runs.inference.members import WatchedMember
from shard_coordinator.executor.runs.members import Role
from shard_coordinator.executor.runs.scope import Ending
from shard_coordinator.executor.runs.survivors import Survivors, name_of
from shard_coordinator.executor.runs.task_scope import TaskScope
from shard_coordinator.ownership.activity import Use, current_task
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.bodies")


def _continues_refused_chain(parent: WatchedMember, member: WatchedMember) -> bool:
    """Whether refused tasks keep starting their successors, which would empty their queue.

    The first task that a refused one starts may only be putting its message back.
    """
    is_second_refused = parent.was_refused and parent.helps_clean_up
    return is_second_refused and name_of(parent.work) == name_of(member.work)


def _is_closed(work: object) -> bool:
    inner = unwrapped(work)
    return inspect.iscoroutine(inner) and inspect.getcoroutinestate(inner) == inspect.CORO_CLOSED


class InferringScope(TaskScope[WatchedMember]):
    """One run of a task function that leaves its stop to the kit."""

    _member_class = WatchedMember

    def __init__(
        self,
        survivors: Survivors,
        child_errors: dict[ChildError, str],
        shard: Shard,
        on_child_error: Callable[[Exception], object],
        *,
        owns_tasks: bool | None,
    ) -> None:
        super().__init__(survivors, shard, owns_tasks=owns_tasks)
        if not owns_tasks:
            self._limits = StopLimits()
        self._shown_errors, self._on_child_error = child_errors, on_child_error
        self.blocks: Final = Blocks(self, self._main, self._members)
        self._work_ended_at = NEVER
        self._is_move_queued = self._has_logged_refusal = False

    async def close_run(self, *, waits_for_blocks: bool) -> None:
        """End what the function has left behind, after its blocks if `waits_for_blocks`."""
        try:
            await super().close_run(waits_for_blocks=waits_for_blocks)
        finally:
            self._release_held()
            if self._members:
                self._loops.resume_all()  # they are no children, so other shards may need them
        for block in self.blocks.open():
            block.cancel_task()  # a task that is no child, but works on the shard

    # Children

    def _classify(self, member: WatchedMember, parent: WatchedMember | None) -> None:
        bodies = (self._main.work, parent and parent.task.get_coro())
        is_child, member.started_in = read_task_creation(*bodies)
        if parent is not None and parent.role is Role.OWNED and not parent.is_from_library:
            member.is_from_library = not is_child
        super()._classify(member, parent)
        if not member.is_from_library:
            member.role = Role.OWNED
        if parent is not None:
            parent.has_just_started_task = True
            if self._is_end_wanted or self.activity.is_stopping:
                self._loops.note_start(member, parent)

    def _note_late_task(self, task: asyncio.Task[Any]) -> None:
        super()._note_late_task(task)
        if (survivor := self._member_behind(current_task())) is not None:
            self._late_starters[task] = survivor

    @functools.cached_property
    def _late_starters(self) -> weakref.WeakKeyDictionary[asyncio.Task[Any], WatchedMember]:
        return weakref.WeakKeyDictionary()

    def _member_behind(self, task: asyncio.Task[Any] | None) -> WatchedMember | None:
        """Return the task's member, or the member that has started it after the run."""
        return None if task is None else self._members.get(task) or self._late_starters.get(task)

    def note_other_shard(self) -> None:
        """Note that the current task works for another shard."""
        if (member := self._member_behind(task := current_task())) is None:
            if task is not None and self._survivors is not None:
                self._survivors.note_shared(self._shard, name_of(task))
            return
        if member.is_from_callback:
            member.role = Role.SHARED
        for one in (member, *member.ancestors()):
            one.serves_others = one.role is Role.SHARED

    def _note_error(self, member: WatchedMember, error: BaseException) -> bool:
        super()._note_error(member, error)
        if member is self._main:
            return False
        if member.returns_if_cancelled and isinstance(error, asyncio.CancelledError):
            raise StopIteration  # which is how a step returns
        if isinstance(error, Misdirected) and self.activity.is_stopping and self._is_end_wanted:
            self._note_refused_task(member)  # in a thread whose caller may not be known
        if self.ending is Ending.ASKED and (member.was_refused or isinstance(error, Misdirected)):
            # Its end would reach `gather` or a task group, while the other workers have blocks.
            member.held_error = error
            self.has_held_refusal |= isinstance(error, Misdirected)
            self._alarm.wake()
            return True
        if isinstance(error, Exception) and member.role is Role.OWNED and error is not self.error:
            is_needed = self._owns_all_children or self.blocks.has_ended_block(member.task)
            may_restart = is_needed and not member.is_from_callback
            self._errors.add(ChildError(member.task, error, may_restart=may_restart))
        return False

    @functools.cached_property
    def _errors(self) -> ChildErrors:
        return ChildErrors(self._shard, self._shown_errors, self._fail_if_deadlocked)

    def _release_held(self) -> None:
        for member in self._members.values():
            if member.held_error is not None and member.awaited is not None:
                member.awaited.cancel()

    def _fail_if_deadlocked(self, failed: ChildError) -> bool:
        """Fail the run if nothing else of it can run again. Return whether it is ending."""
        has_other_work = self._thread_calls or self.activity.was_requested
        is_stopping = self._is_end_wanted or self.activity.is_stopping
        may_restart = failed.may_restart and not (has_other_work or is_stopping)
        if may_restart and is_deadlocked(self._shard, self._members.values(), self._errors.alive):
            self._on_child_error(failed.error)
            self._end_blocks()
        return self.is_ending

    # Blocks

    def admits(self, block: Block) -> bool:
        """Whether a new block may begin, if the shard is owned."""
        if len(self._members) > 1 and not (block.is_in_thread or block.is_nested):
            block.callers = block_callers()
        if not (self._is_end_wanted or self.activity.is_stopping):
            return True
        if self.ending is Ending.COMPLETE or not self._waits_for_blocks:
            return False
        self._alarm.wake()  # the loop that has started this block may be waiting for its next slot
        is_closed = self.activity.is_stopping or self.ending > Ending.ASKED
        return self.blocks.admits(block, is_closed=is_closed)

    def is_between_blocks(self, block: Block) -> bool:
        """A new task has probably been given a message that its queue no longer has."""
        workers = (block.worker(), block.caller())
        is_main = self.is_in_thread or self._members.get(block.caller()) is self._main
        return is_main or any(map(self.blocks.has_ended_block, filter(None, workers)))

    def is_long(self, use: Use, age_s: float) -> bool:
        """Whether balancing should not wait for this work of the run."""
        return isinstance(use, Block) and self.blocks.is_long(use, age_s)

    def note_block_end(self, block: Block, duration_s: float) -> None:
        """Record a block that was admitted, and has ended."""
        is_first_block = block.is_in_thread or not self.blocks.has_ended_block(block.worker())
        if is_first_block and (worker := self._members.get(block.caller())) is not None:
            worker.has_worked = True
            for starter in worker.lineage()[1:]:
                starter.starts_workers = True
        self.blocks.record(block, duration_s)

    def refuse_work(self) -> None:
        """End the run, because its code has asked for a block that it may not begin."""
        self.knows_of_stop = True
        task = current_task()
        if task is None or task.get_loop() is not self._loop:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(self.end)
            return
        member = self._members.get(task)
        if member is None:
            if self.ending is Ending.COMPLETE:
                self._end_surviving_loop(task)
            raise asyncio.CancelledError
        if member is self._main:
            # Without an error in progress, a library has swallowed the cancellation.
            if self.ending >= Ending.CLEANING_UP and sys.exception() is not None:
                return
            self.begin_clean_up()
        else:
            self._note_refused_task(member)
        self._ask_to_end()
        self._alarm.wake()
        raise member.refusal()

    # Loops that start a task for each block

    @functools.cached_property
    def _loops(self) -> Loops:
        return Loops(self._shard, self.blocks, self._members)

    def start_task(self, work: Coroutine[Any, Any, Any], create: CreateTask) -> asyncio.Task[Any]:
        """Create a task. Raises the cancellation in a loop that has lost it; see `loops.py`."""
        task = super().start_task(work, create)  # even then, since it may put its message back
        if not self.ending or self.ending is Ending.COMPLETE:
            return task
        loop, started = self._members.get(current_task()), self._members[task]
        if loop is None:
            return task
        if _continues_refused_chain(loop, started):
            task.cancel()
        if self.ending > Ending.ASKED and self._loops.goes_on_after_cancellation(loop, started):
            raise loop.refusal()
        return task

    def _begin(self, member: WatchedMember) -> None:
        super()._begin(member)
        if self.ending and _is_closed(member.work):  # by anyio, because `start_task` has raised
            member.held_error = asyncio.CancelledError()

    def _forget(self, task: asyncio.Task[Any]) -> None:
        if not self.ending and (member := self._members.get(task)) is not None:
            note_task_end(member)
        super()._forget(task)

    def _hold_step(self, member: WatchedMember, error: BaseException | None) -> Any:
        if member.held_error is not None:
            raise member.held_error
        if member.is_waiting_for_end and member.was_delivered:
            return suspension()  # until the task itself is cancelled
        if not member.is_paused:
            return None
        return self._loops.hold_step(member, error, is_cleaning_up=self.ending > Ending.ASKED)

    def _needs_review(self, member: WatchedMember) -> bool:
        return self._is_end_wanted and (member.is_cancelled or bool(semaphore_caller(member.work)))

    def note_stop_check(self) -> None:
        """Note that the current task has read `is_wanted_elsewhere`."""
        if (member := self._members.get(current_task())) is not None:
            member.note_stop_check()

    def note_refused_thread(self, block: Block) -> None:
        """Note that a thread is refused this block, even one without the run's context."""
        if (caller := self._members.get(block.caller())) is not None:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(self._note_refused_call, caller)

    def _note_refused_call(self, caller: WatchedMember) -> None:
        if self._is_end_wanted and self.ending is not Ending.COMPLETE:
            self._ask_to_end()
            self._loops.note_refused_call(caller)
            if caller.is_paused or self._loops.began_during_stop(caller):
                self._log_refusal(caller.task)

    def _note_refused_task(self, member: WatchedMember) -> None:
        is_first_block = not self.blocks.has_ended_block(member.task)
        if self._loops.began_during_stop(member) or (is_first_block and self._has_work()):
            self._log_refusal(member.task)
        if self.ending is not Ending.COMPLETE:
            self._ask_to_end()
            self._loops.note_refused_task(member)

    def _end_surviving_loop(self, refused: asyncio.Task[Any]) -> None:
        """Cancel a survivor that starts tasks only for this shard, as its own block would."""
        loop = self._late_starters.get(refused)
        # After an exit no hook sees new tasks, but they inherit their starter's context.
        caller = self._members.get(calling_task.get()())
        if caller is not None and self._loops.has_started_refused_task(caller):
            loop = caller
        if loop is None or loop.serves_others:
            return
        self._log_refusal(refused)
        is_declared_shared = self._survivors is None  # by `owns_tasks=False`
        if not (is_declared_shared or loop.was_cancelled):
            loop.cancel()
        elif loop.was_cancelled:
            loop.cancel_while_lost()

    def _log_refusal(self, task: asyncio.Task[Any]) -> None:
        if not self._has_logged_refusal:
            self._has_logged_refusal = True
            _log.error(
                "new_task_refused namespace=%s shard=%r coroutine=%s hint=%s",
                self._shard.namespace,
                self._shard.key,
                name_of(task),
                "a message that it was given may be lost; take each message inside `in_use()`,"
                " or use `stops_itself=True`",
            )

    # The stop

    @property
    def _is_end_wanted(self) -> bool:
        return self._is_move_queued or bool(self.ending)

    def is_cleaning_up(self) -> bool:
        """Whether the current task was cancelled, or knows of the stop."""
        if self.ending >= Ending.CLEANING_UP:
            return self.ending is not Ending.COMPLETE
        member = self._members.get(current_task())
        if member is None:
            return False
        is_helping = self.is_ending and member.helps_clean_up
        return is_helping or member.was_refused or member.has_seen_stop

    def set_stop_seen(self, *, is_seen: bool) -> None:
        """Note whether the current task knows of the stop, and so may be cleaning up."""
        super().set_stop_seen(is_seen=is_seen)
        if (member := self._members.get(current_task())) is not None:
            member.has_seen_stop = is_seen

    def note_closed(self) -> None:
        """Note that the time for new work is over."""
        if len(self._members) > 1:
            self._alarm.wake()

    def set_move_queued(self, *, is_queued: bool) -> None:
        """Note that a stop waits for the blocks, or that it was withdrawn."""
        self._is_move_queued = is_queued
        if is_queued:
            self._alarm.wake()
        elif self.ending is Ending.ASKED:
            _log.warning(
                "task_restarts_after_jobs shard=%r hint=%s",
                self._shard.key,
                "its move was withdrawn after some of its workers had ended",
            )
        elif not self.is_ending:
            self._loops.forget_starts()
            for member in self._members.values():
                member.has_seen_stop = False

    def end(self) -> None:
        """Cancel the task as soon as it has no block, unless it ends by itself."""
        self._ask_to_end()
        is_alone = self._main.work is not None and len(self._members) == 1
        is_idle = is_alone and not (self._main.has_seen_stop or self._has_work())
        if self.ending is Ending.ASKED and is_idle:
            self._cancel_main()  # an idle task ends before it needs any deadline
        else:
            self.review()

    def interrupt(self, block: Block) -> None:
        """Cancel the task during this block. It passes that on to the tasks that it awaits."""
        member = self._members.get(block.worker())
        is_child = member is not None and member.role is Role.OWNED
        if self.ending >= Ending.RETURNED and not is_child:
            block.cancel_task()
        elif self._waits_for_blocks:
            _log.warning("work_interrupted_by_shard_stop what=%r", block.what)
        self._end_blocks()

    def _end_blocks(self) -> None:
        self._waits_for_blocks = False
        self.end()

    def _take_due_steps(self, now: float) -> list[float]:
        has_children = any(member is not self._main for member in self._members.values())
        may_start_tasks = has_children and self.ending <= Ending.ASKED
        if self._is_end_wanted and may_start_tasks and self._loops.withdraw_slot_waits():
            self._ask_to_end()
        if not self.is_ending:
            return []
        cancel_all_at = self._deadlines().cancel_all_at
        deadlines = [cancel_all_at, now + self.activity.work_changes_in_s()]
        if has_children or self._main.is_paused:
            deadlines.append(self._loops.resolve_standstill(now))
        is_late = now >= cancel_all_at
        if self.ending is Ending.ASKED and self._main.work is not None:
            deadlines.append(self._cancel_main_if_due(now, is_late=is_late))
        if is_late or (self.ending is Ending.RETURNED and not self._has_work()):
            self._cancel_children(is_late=is_late)
        if self._work_ended_at < NEVER or self.ending > Ending.ASKED:
            self._release_held()
        return deadlines + super()._take_due_steps(now)

    def _has_work(self) -> bool:
        # A store that is saving belongs to a task that is ending already, as after an error.
        return self._waits_for_blocks and bool(self.activity.saves or self.activity.work())

    def _cancel_main_if_due(self, now: float, *, is_late: bool) -> float:
        """Return when to decide again, unless an event comes first."""
        if self._waits_for_blocks and not is_late:
            running = [one for one in self._members.values() if one.held_error is None]
            is_saving = any(one.was_refused and one.is_handling_cancellation for one in running)
            if is_saving or self._has_work():
                return NEVER
            if self._loops.release_waiting_tasks():
                self._alarm.wake()
                return NEVER
            # After `finish()`, a task gets time for its clean-up, unless it provably has none.
            is_first_wait = self._work_ended_at == NEVER
            is_idle = is_first_wait and self._shard.is_finished and waits_for_ever(running)
            self._work_ended_at = min(self._work_ended_at, now)
            cancel_at = self._deadlines(work_ended_at=self._work_ended_at).cancel_at
            if not is_idle and any(one.has_seen_stop for one in running):
                if now < cancel_at:
                    return cancel_at
                _log.warning(
                    "task_cancelled_late shard=%r hint=%s",
                    self._shard.key,
                    "it saw the stop but did not end in time, so its clean-up may be incomplete;"
                    " return after `finish()`, or let a stop wait for it with `stops_itself=True`",
                )
        self._cancel_main()
        return NEVER
