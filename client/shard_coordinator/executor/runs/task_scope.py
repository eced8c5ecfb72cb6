"""Ends a run of `@executor.task` between its jobs, at a moment that cuts no clean-up short.

Once the shard must move, each worker is refused its next job. The task is cancelled when no job is
left, and its remaining children when it has returned.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, Final

from shard_coordinator._support.user_code.stepped import Stepped
from shard_coordinator.activity import Block, ShardTaskScope, current_task
from shard_coordinator.errors import Misdirected
from shard_coordinator.executor.deadlines import (
    CLEANUP_S,
    LONG_WORK_S,
    NEVER,
    StopLimits,
)
from shard_coordinator.executor.runs.frame_rules import is_creating_child
from shard_coordinator.executor.runs.jobs import SOON_S, JobTimes, is_waiting_for_slot
from shard_coordinator.executor.runs.members import Member, Role, TaskError
from shard_coordinator.executor.runs.scope import Ending, Scope
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.bodies")

_LIMITS: Final = StopLimits(repeat_s=CLEANUP_S, clean_up_min_s=CLEANUP_S)
_LIMITS_WITHOUT_OPTION: Final = StopLimits()
_COMPARED_JOBS_MAX: Final = 16  # at the end of each job; a shard can have thousands open
# How long a child's error may stay unobserved. Its parent may be about to await it.
_UNOBSERVED_S: Final = 5.0
_UNOBSERVED_WITHOUT_OPTION_S: Final = 20.0


class TaskScope(Scope, ShardTaskScope):
    """One run of a task function, with its jobs and children."""

    def __init__(
        self,
        shard: Shard,
        survivors: Survivors,
        *,
        owns_tasks: bool | None,
        on_child_error: Callable[[Exception], object],
    ) -> None:
        super().__init__(shard, survivors if owns_tasks is None else None)
        self.activity = shard.activity
        self._owns_all = bool(owns_tasks)
        self._limits = _LIMITS if owns_tasks else _LIMITS_WITHOUT_OPTION
        self._on_child_error: Final = on_child_error
        self._loop: Final = asyncio.get_running_loop()
        self._main: Final = Member(Role.OWNED, None)
        self._body: object = None  # the function's own coroutine, while it runs
        self._times: Final = JobTimes()
        self._saw_stop: Final[set[Member]] = set()
        self._held: Final[dict[Member, tuple[asyncio.Event, float]]] = {}  # and until when
        self._work_ended_at = NEVER
        self._move_queued_at = NEVER
        self._waits_for_jobs = True
        self.was_told = False
        """Whether any of the run's code was cancelled or refused a job, or has seen the stop."""
        self.has_held_refusal = False
        """Whether a thread's `Misdirected` was kept from the task until its cancellation."""

    async def run(self, work: Coroutine[Any, Any, object], body: object) -> None:
        """Run the task function in the current task. `work` wraps its coroutine `body`."""
        self._body = body
        self.note_change()
        try:
            await Stepped(work, self._steps(self._main, work))
        finally:
            self._body = None
            self._members.pop(self._main.task, None)

    async def close_run(self, *, waits_for_jobs: bool) -> None:
        """End what the function has left behind, after its jobs if `waits_for_jobs`."""
        self._waits_for_jobs &= waits_for_jobs
        self.activity.watch(self._alarm.wake)
        try:
            await self.close()
        finally:
            self.activity.unwatch(self._alarm.wake)
            self._release_held(NEVER)
        for block in self._own_blocks():
            block.cancel_task()  # a task that is no child, but works on the shard

    # Children

    def _role_of_new_task(self, parent: Member | None) -> Role:
        if self._owns_all:
            return Role.OWNED
        if parent is None or parent.role is not Role.OWNED:
            return Role.SHARED
        return Role.OWNED if is_creating_child(self._body, parent.task.get_coro()) else Role.SHARED

    def _forget(self, task: asyncio.Task[Any]) -> None:
        if (member := self._members.get(task)) is not None:
            self._saw_stop.discard(member)
        super()._forget(task)

    def _before_raising(self, member: Member, error: BaseException) -> Iterator[Any]:
        super()._before_raising(member, error)
        if member is self._main:
            return
        if self.ending is Ending.ASKED and (member.was_refused or isinstance(error, Misdirected)):
            # Its end would reach `gather` or a task group, while the other workers have jobs.
            self.has_held_refusal |= isinstance(error, Misdirected)
            with contextlib.suppress(asyncio.CancelledError):
                yield from self._hold(member, until=NEVER)
        elif isinstance(error, Exception) and member.role is Role.OWNED:
            wait_s = _UNOBSERVED_S if self._owns_all else _UNOBSERVED_WITHOUT_OPTION_S
            self._loop.call_later(wait_s, self._check_observed, TaskError(member.task, error))

    def _check_observed(self, failed: TaskError) -> None:
        if failed.was_observed or failed.error is self.error:
            return
        # Programs without the option may have optional children, and work well without them.
        recent_s = _UNOBSERVED_WITHOUT_OPTION_S / 2
        has_run = self._clock() - self._stepped_at < recent_s
        still_works = has_run or self.activity.was_used(recent_s)
        if self.is_ending or (still_works and not self._owns_all):
            _log.error(
                "shard_task_failed shard=%s namespace=%s hint=%s",
                self._shard.key,
                self._shard.namespace,
                "nothing has awaited this child of the shard's task",
                exc_info=failed.error,
            )
        else:
            self._on_child_error(failed.error)
            self.end()
            self._loop.call_later(SOON_S, self._end_jobs)  # they may be waiting for that child

    def _before_resuming(self, member: Member, work: object) -> Iterable[Any]:
        """Keep a task that starts a task per job from starting more, while the run should end."""
        if not self._is_end_wanted or self._are_jobs_over or not is_waiting_for_slot(work):
            return ()
        jobs = [job for job in self._own_blocks() if job.is_work]
        own_line = [member.task, *(parent.task for parent in member.ancestors())]
        is_inside_job = any(job.worker() in own_line for job in jobs)
        if is_inside_job or (jobs and not any(map(self._would_cancel, jobs))):
            return ()
        is_for_balance = self._move_queued_at < NEVER and not self.activity.is_wanted
        return self._hold(member, until=self._move_queued_at + SOON_S if is_for_balance else NEVER)

    def _hold(self, member: Member, *, until: float) -> Iterator[Any]:
        """Suspend the current task until that time, the end of all jobs or its cancellation."""
        released = asyncio.Event()
        self._held[member] = released, until
        self._alarm.wake()
        try:
            yield from released.wait().__await__()
        finally:
            del self._held[member]

    def _release_held(self, now: float) -> None:
        for released, until in self._held.values():
            if now >= until or self._are_jobs_over or not self._is_end_wanted:
                released.set()

    @property
    def _is_end_wanted(self) -> bool:
        return self._move_queued_at < NEVER or self.is_ending

    @property
    def _are_jobs_over(self) -> bool:
        return self._work_ended_at < NEVER or self.ending > Ending.ASKED

    # Jobs

    def _own_blocks(self) -> list[Block]:
        uses = self.activity.requests()
        return [use for use in uses if isinstance(use, Block) and use.scope is self]

    def admits(self, block: Block) -> bool:
        """Whether a new block may begin, if the shard is owned."""
        activity = self.activity
        if not (self._is_end_wanted or activity.is_stopping):
            return True
        if self.ending is Ending.COMPLETE or not self._waits_for_jobs:
            return False
        others = [job for job in self._own_blocks() if job is not block and job.is_work]
        if any(job in block.enclosing or self._would_cancel(job) for job in others):
            return True
        if activity.is_stopping or self.ending > Ending.ASKED:
            return False
        if not self._times.has_done_job(block.worker()):
            return True  # its parent has taken this job from a queue, and would take the next
        if others and self._times.may_be_helper(block.worker()):
            return True
        return not (activity.is_wanted or self._does_work_end_soon(block))

    def _would_cancel(self, job: Block) -> bool:
        """Whether the end of the current task would reach the job's task, which it has started."""
        current = self._members.get(current_task())
        worker = self._members.get(job.worker())
        ancestors = [] if worker is None else list(worker.ancestors())
        return current is self._main or current in ancestors

    def _does_work_end_soon(self, new_block: Block) -> bool:
        now = self._clock()
        for use, began_at in self.activity.work().items():
            if isinstance(use, Block) and use.scope is self:
                is_counted = use is not new_block and not use.is_part_of_job
                if is_counted and not self._times.ends_soon(use.worker(), now - began_at):
                    return False
            elif now - began_at >= LONG_WORK_S:
                return False
        return True

    def is_long(self, block: Block, age_s: float) -> bool:
        """Whether balancing should choose another shard, rather than wait for this block."""
        return not block.is_part_of_job and self._times.is_long(block.worker(), age_s)

    def note_job_end(self, block: Block, duration_s: float) -> None:
        """Record a block that was admitted, and has ended."""
        if block.is_part_of_job or (worker := block.worker()) is None:
            return
        spanning = {}
        for use in self.activity.requests()[:_COMPARED_JOBS_MAX]:
            if use is block:
                break
            if isinstance(use, Block) and use.is_work:
                spanning[use.worker()] = self.activity.age_s(use)
        self._times.record(worker, duration_s, spanning)

    def refuse_work(self) -> None:
        """End the run, because its code has asked for a job that it may not begin."""
        self.was_told = True
        task = current_task()
        if task is None or task.get_loop() is not self._loop:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(self.end)
            return
        member = self._members.get(task)
        if member is None:
            raise asyncio.CancelledError
        if member is self._main:
            # Without an error in progress, a library has swallowed the cancellation.
            if self.ending >= Ending.CLEANING_UP and sys.exception() is not None:
                return
            self.begin_clean_up()
        self._ask_to_end()
        self._alarm.wake()
        raise member.refusal()

    # The stop

    @property
    def is_ending(self) -> bool:
        """Whether the run was asked to end, or has ended."""
        return self.ending is not Ending.NOT_ASKED

    def is_cleaning_up(self) -> bool:
        """Whether the current task was cancelled, or knows of the stop."""
        if self.ending >= Ending.CLEANING_UP:
            return self.ending is not Ending.COMPLETE
        member = self._members.get(current_task())
        if member is None:
            return False
        is_helping = self.is_ending and member.helps_clean_up
        return is_helping or member.was_refused or member in self._saw_stop

    def set_stop_seen(self, *, is_seen: bool) -> None:
        """Note whether the current task knows of the stop, and so may be cleaning up."""
        self.was_told |= is_seen
        if (member := self._members.get(current_task())) is None:
            return
        if is_seen:
            self._saw_stop.add(member)
        else:
            self._saw_stop.discard(member)

    def set_move_queued(self, *, is_queued: bool) -> None:
        """Note that a stop waits for the jobs, or that it was withdrawn."""
        self._move_queued_at = self._clock() if is_queued else NEVER
        if is_queued:
            return
        if self.ending is Ending.ASKED:
            _log.warning(
                "task_restarts_after_jobs shard=%r hint=%s",
                self._shard.key,
                "its move was withdrawn after some of its workers had ended",
            )
        elif not self.is_ending:
            self._saw_stop.clear()
            self._alarm.wake()

    def end(self) -> None:
        """Cancel the task as soon as it has no job, unless it ends by itself."""
        self._ask_to_end()
        is_alone = self._body is not None and len(self._members) == 1
        if self.ending is Ending.ASKED and is_alone and not (self._saw_stop or self._has_jobs()):
            self._cancel_main()  # an idle task ends before it needs any deadline
        else:
            self.review()

    def interrupt(self, block: Block) -> None:
        """Cancel the task although this job runs. It passes that on to the tasks that it awaits."""
        member = self._members.get(block.worker())
        is_child = member is not None and member.role is Role.OWNED
        if self.ending >= Ending.RETURNED and not is_child:
            block.cancel_task()
        elif self._waits_for_jobs:
            _log.warning("work_interrupted_by_shard_stop what=%r", block.what)
        self._end_jobs()

    def _end_jobs(self) -> None:
        self._waits_for_jobs = False
        self.end()

    def _ask_to_end(self) -> None:
        if not self.is_ending:
            self.ending = Ending.ASKED
            self.activity.notify()  # wakes the threads in `wait_for_stop`
            self.activity.watch(self._alarm.wake)

    def _take_due_steps(self, now: float) -> Iterator[float]:
        if self.is_ending:
            cancel_all_at = self._deadlines().cancel_all_at
            yield cancel_all_at
            yield now + self.activity.work_changes_in_s()
            is_late = now >= cancel_all_at
            if self.ending is Ending.ASKED and self._body is not None:
                yield self._cancel_main_if_due(now, is_late=is_late)
            if is_late or (self.ending is Ending.RETURNED and not self._has_jobs()):
                self._cancel_children(is_late=is_late)
        self._release_held(now)
        yield from (until for _, until in self._held.values())
        yield from super()._take_due_steps(now)

    def _has_jobs(self) -> bool:
        # A store that is saving belongs to a task that is ending already, as after an error.
        return self._waits_for_jobs and bool(self.activity.saves or self.activity.work())

    def _cancel_main_if_due(self, now: float, *, is_late: bool) -> float:
        """Return when to decide again, unless an event comes first."""
        if self._waits_for_jobs and not is_late:
            if self._has_jobs() or any(map(self._is_saving_after_refusal, self._members.values())):
                return NEVER
            self._work_ended_at = min(self._work_ended_at, now)
            cancel_at = self._deadlines(work_ended_at=self._work_ended_at).cancel_at
            if self._saw_stop - self._held.keys():
                if now < cancel_at:
                    return cancel_at
                _log.warning(
                    "task_cancelled_late shard=%r hint=%s",
                    self._shard.key,
                    "it saw the stop but did not end in time, so its clean-up may be incomplete",
                )
        self._cancel_main()
        return NEVER

    def _cancel_main(self) -> None:
        self.begin_clean_up()
        self.was_told = True
        self._main.cancel()

    def _is_saving_after_refusal(self, member: Member) -> bool:
        return member.was_refused and member.is_handling_cancellation and member not in self._held

    def _cancel_children(self, *, is_late: bool) -> None:
        """Cancel each child once. A parent goes first, because it may cancel its own children."""
        # A generator's clean-up may need them, such as the reader of its connection.
        is_closing = any(member.role is Role.CLOSER for member in self._members.values())
        is_due = self.ending is Ending.RETURNED and not is_closing
        for member in list(self._members.values()):
            if member.role is not Role.OWNED or member.was_cancelled or member.is_cancelled:
                continue
            has_parent = any(parent.task in self._members for parent in member.ancestors())
            if (is_due and not has_parent) or (is_late and not member.helps_clean_up):
                member.cancel()
