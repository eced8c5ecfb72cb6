"""Tracks the tasks, async generators and threads that a run starts, and ends them with the run.

A second cancellation would cut a `finally` short, and with it the last save. A task is therefore
cancelled again only if it has lost its cancellation, or if the lease is over.
"""

import asyncio
import contextlib
import enum
import functools
import logging
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, Final, cast

from shard_coordinator._support import signals
from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.contexts import CreateTask, calling_task, current_run, running_work
from shard_coordinator._support.user_code import pacing
from shard_coordinator._support.user_code.run_context import install_hooks
from shard_coordinator._support.user_code.stepped import Resume, Stepped, suspension
from shard_coordinator.executor.deadlines import (
    NEVER,
    Deadlines,
    StopLimits,
    stop_deadlines,
    thread_deadline,
)
from shard_coordinator.executor.runs.members import Member, Role
from shard_coordinator.executor.runs.pool_calls import PoolCall, watch_waits
from shard_coordinator.executor.runs.survivors import Survivors, is_unfinished, name_of
from shard_coordinator.ownership.activity import current_task
from shard_coordinator.ownership.shard import Shard, lease_ends_at, why_lease_ends

_log: Final = logging.getLogger("shard_coordinator.bodies")

# The type of `generator.aclose()`, which the event loop runs for a generator that was dropped.
_CLOSER_TYPE: Final = "async_generator_athrow"


class Ending(enum.IntEnum):
    """How far the end of a run has come. It only advances."""

    NOT_ASKED = 0  # false, which each step can test faster than it can look up a member
    ASKED = enum.auto()  # a task's blocks are ending
    CLEANING_UP = enum.auto()  # the task was cancelled, or the stop code runs
    RETURNED = enum.auto()  # the user's function has ended, and what it started is ending
    COMPLETE = enum.auto()


class Scope[M: Member]:
    """What one run has started. `TaskScope` adds the rules for `@executor.task`."""

    _limits = StopLimits()
    _member_class: type[Any] = Member
    _main: M | None = None  # of a task function
    _owns_all_children = False  # the option `owns_tasks=True`

    def __init__(self, shard: Shard, survivors: Survivors | None) -> None:
        self.ending = Ending.NOT_ASKED
        self.error: Exception | None = None
        """An error of the clean-up that the user's function has not seen."""
        self._shard: Final = shard
        self.activity = shard.activity
        self._clock: Final = shard.activity.clock
        self._survivors: Final = survivors
        self._members: Final[dict[asyncio.Task[Any] | None, M]] = {}
        self._generators: weakref.WeakKeyDictionary[Any, None] | None = None  # oldest first
        self._thread_calls: Final[dict[Future[None], PoolCall]] = {}
        self._threads: list[threading.Thread] = []  # those that an owner's tasks have started
        self._began_at: Final = self._clock()
        self._timed_out_at = -NEVER
        self._cancelled_at = NEVER
        self._threads_end_at = NEVER
        self._has_clean_up_raised = False
        self._all_ended: asyncio.Event | None = None
        self._alarm: Final = Alarm(self.review)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Make the block, and everything that it starts, part of the run."""
        install_hooks()
        outer = current_run.get()
        current_run.set(self)
        running_work.set(())  # whichever code has caused the run
        try:
            yield
        finally:
            if current_run.get() is self:  # the garbage collector closes a coroutine anywhere
                current_run.set(outer)

    # What the run starts

    def start_task(self, work: Coroutine[Any, Any, Any], create: CreateTask) -> asyncio.Task[Any]:
        """Create a task in the run's context."""
        if self.ending is Ending.COMPLETE:  # from a survivor, a timer or a pooled connection
            task = create(work)
            self._note_late_task(task)
            return task
        parent = self._members.get(current_task())
        member: M = self._member_class(parent, work)
        if type(work).__name__ == _CLOSER_TYPE:
            member.role, member.helps_clean_up = Role.CLOSER, True
        else:
            self._classify(member, parent)
        task = member.task = create(self._followed(member, work))
        self._members[task] = member
        task.add_done_callback(self._forget)
        if self.ending:
            self._alarm.wake()
        return task

    def _note_late_task(self, task: asyncio.Task[Any]) -> None:
        self._name_late_work(task, name_of(task))

    def _name_late_work(self, work: object, name: str) -> None:
        if self._survivors is not None and current_task() is None:  # a survivor is named already
            self._survivors.add_late(self._shard, work, name, self._cancelled_at)

    def _classify(self, member: M, parent: M | None) -> None:
        """Decide whether a new task is a child."""

    @property
    def has_background_tasks(self) -> bool:
        """Whether a task or a pool's call that the run has started is still running."""
        return bool(self._members or self._thread_calls)

    @property
    def has_survivors(self) -> bool:
        """Like `has_background_tasks`, but without the tasks that `owns_tasks=False` shares."""
        has_tasks = self._survivors is not None and any(not t.done() for t in self._members if t)
        return has_tasks or any(not call.done() for call in self._thread_calls.copy())

    def has_task(self, task: asyncio.Task[Any]) -> bool:
        """Whether the task belongs to the run. Thread-safe."""
        return task in self._members

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._members.pop(task, None)
        self.note_change()

    def add_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Note an async generator at its first iteration."""
        if self._generators is None:
            self._generators = weakref.WeakKeyDictionary()
        self._generators[generator] = None

    def _open_generators(self) -> list[Any]:
        return [one for one in self._generators or () if is_unfinished(one) and not one.ag_running]

    def release_variables(self, error: BaseException) -> None:
        """Drop an error's traceback if its frames may keep a generator from being closed."""
        if self._open_generators():
            error.__traceback__ = None

    def add_thread_call(
        self,
        call: Future[None],
        func: object,
        result: asyncio.Future[Any],
        *,
        is_awaited: bool = False,
    ) -> None:
        """Note a call in a thread pool. See `RunContext`."""
        name = name_of(func)
        if self.ending is Ending.COMPLETE:
            self._name_late_work(call, name)
            return

        def abandon(_result: object) -> None:
            record.abandoned_at = self._clock()
            if result.cancelled():
                self._report_if_overtaken(call, record)
            call.add_done_callback(forget)

        def forget(_call: object) -> None:
            del self._thread_calls[call]
            self.note_change()

        record = PoolCall(name, weakref.ref(result), self.ending >= Ending.CLEANING_UP)
        self._thread_calls[call] = record
        result.add_done_callback(abandon)
        watch_waits(result, self._note_wait_ended)
        if (task := current_task()) is not None and task in self._members:
            watch_waits(task, self._note_wait_ended)  # as in `shield(to_thread(...))`
            if is_awaited:
                record.result = weakref.ref(task)

    def _note_wait_ended(self, future: asyncio.Future[Any]) -> None:
        """Note that a task no longer waits for a call's result, or for the task that awaits it.

        Only the first such wait counts. A library may watch its endless call in each request.
        """
        member, now = self._members.get(cast("asyncio.Task[Any]", future)), self._clock()
        results = (future, future if member is None else member.awaited)
        for call, record in self._thread_calls.copy().items():
            result = record.result()
            if result is not None and result in results and not record.has_outlasted_a_wait:
                record.has_outlasted_a_wait = True
                if now >= self._stopped_at:
                    record.abandoned_at = now
                if self.ending is Ending.RETURNED:
                    self._report_if_overtaken(call, record)

    def _report_if_overtaken(self, call: Future[None], record: PoolCall) -> None:
        """Warn that the stop code has not waited for a call, which may change what it saves.

        The stop code cannot be held back, because it may be what ends the call.
        """
        if call.running() and self._is_cut_by_stop(record) and not record.is_reported:
            record.is_reported = True
            _log.warning(
                "stop_overtakes_thread namespace=%s shard=%r function=%s hint=%s",
                self._shard.namespace,
                self._shard.key,
                record.name,
                "the stop code does not wait for this call, so a save may miss its changes;"
                " await it inside `with shard.in_use():`",
            )

    def _threads_awaited_until(self) -> float:
        calls = self._thread_calls.copy().values()
        times = [call.abandoned_at for call in calls if self._is_awaited(call)]
        until = thread_deadline(max(times, default=-NEVER), self._timed_out_at, self._cancelled_at)
        return min(until, self._threads_end_at)

    def limit_thread_waits(self, ends_at: float) -> None:
        """End the wait for threads by then, unless the program has asked for it."""
        if not self._owns_all_children:
            self._threads_end_at = ends_at
        self.note_change()

    def _is_awaited(self, call: PoolCall) -> bool:
        """Whether the run's end waits for the call.

        One that the stop has cancelled would run beside the next owner. Any other may serve all
        shards, or the program has given up on it.
        """
        return self._owns_all_children or self._is_cut_by_stop(call)

    def _is_cut_by_stop(self, call: PoolCall) -> bool:
        return not call.is_from_clean_up and self._stopped_at <= call.abandoned_at < NEVER

    @property
    def _stopped_at(self) -> float:
        """When a stop began to end the run. A failure is no stop."""
        return self._cancelled_at if self._shard.activity.is_wanted else NEVER

    def note_change(self) -> None:
        """Review an end that is in progress, as after a change of the lease. Thread-safe."""
        if self.is_ending and self.ending is not Ending.COMPLETE:
            self._alarm.wake()

    # The steps of its tasks

    def _followed(self, member: M, work: Coroutine[Any, Any, Any]) -> Stepped[Any]:
        # A cycle would keep an ended task alive, and asyncio logs its error only when it is freed.
        return Stepped(work, functools.partial(self._step, weakref.ref(member)))

    def _step(self, reference: Any, resume: Resume, error: BaseException | None) -> Any:
        """Run a step of the current task unless it must wait, and record how that goes."""
        member, now, pacer = reference(), self._clock(), pacing.current.get()
        if not member.has_run:
            self._begin(member)
        if wake_up := self._hold_step(member, error):
            return wake_up
        is_paced = pacer and (member is self._main or now > pacer.at_risk_at)
        if pacer and is_paced and (pause := pacer.pause(now, error, is_stop=bool(self.ending))):
            return pause
        member.note_step(error)
        signals.keep_handlers(now - self._began_at)
        thread_count = threading.active_count() if self._owns_all_children else 0
        try:
            member.awaited = resume(error)
        except (Exception, asyncio.CancelledError) as raised:
            if type(raised) is StopIteration or not self._note_error(member, raised):
                del member  # or the task's error would keep it alive through this frame
                raise
            member.awaited = suspension()
        finally:
            del error
            if thread_count and threading.active_count() > thread_count:
                self._note_threads(threading.enumerate()[thread_count:])
        if self._needs_review(member):
            self._alarm.wake()
        return member.awaited

    def _begin(self, member: M) -> None:
        if not hasattr(member, "task"):  # an eager one runs before it is known
            member.task = cast("asyncio.Task[Any]", asyncio.current_task())
            self._members[member.task] = member
        member.has_run = True
        calling_task.set(weakref.ref(member.task))

    def _hold_step(self, member: M, error: BaseException | None) -> Any:
        """Return what the task waits for in place of its step, if anything."""

    def _needs_review(self, member: M) -> bool:
        """Whether the task's latest step may have made a step of the run's end due."""
        return bool(self.ending) and member.is_cancelled

    def _note_threads(self, started: list[threading.Thread]) -> None:
        self._threads = [thread for thread in self._threads + started if thread.is_alive()]

    @property
    def is_ending(self) -> bool:
        """Whether the run was asked to end, or has ended."""
        return bool(self.ending)

    @property
    def is_in_clean_up(self) -> bool:
        """Whether its stop has begun to cancel its tasks, or to run its stop code."""
        return self.ending >= Ending.CLEANING_UP

    def _note_error(self, member: M, error: BaseException) -> bool:
        """Record the error that ends a task. Return whether to hold that end back for now."""
        if isinstance(error, TimeoutError):
            self._timed_out_at = self._clock()
        if self.ending and member.is_cancelled and isinstance(error, Exception):
            self.activity.stop_record.note_doubt(f"{name_of(member.task)} raised {error!r}")
        if not isinstance(error, Exception):
            if self.is_ending:
                self.release_variables(error)
        elif self.ending >= Ending.CLEANING_UP:
            self._has_clean_up_raised |= member.is_cancelled
            is_left_over = self.ending is Ending.RETURNED and member.was_cancelled
            if is_left_over or member.role is Role.CLOSER:
                self.error = error
        return False

    # Its end

    def begin_clean_up(self) -> None:
        """From now on, repeat the cancellations that the run's tasks lose."""
        if self.ending >= Ending.CLEANING_UP:
            return
        self.ending, self._cancelled_at = Ending.CLEANING_UP, self._clock()
        for member in self._members.values():
            if member.role is Role.SHARED:
                member.ignore_earlier_cancellations()
        if self._members:
            self._alarm.wake()

    def _cancel(self, member: M) -> None:
        """Cancel a task. It passes that on to those that it awaits, and the main task to all."""
        others = self._members.values() if member is self._main else ()
        children = (one for one in others if one.role is Role.OWNED)
        if any(one.may_be_saving for one in (member, *children)):
            self.activity.stop_record.note_doubt("a task was cancelled in its clean-up")
        member.cancel()

    async def run_and_close(self, call: Callable[[], Awaitable[object]]) -> None:
        """Run the last of the user's code, and end what it leaves behind. Raises their errors."""
        with self.entered():
            try:
                await call()
            finally:
                await self.close()
        if self.error is not None:
            raise self.error

    async def close(self) -> None:
        """End what the user's function has left behind. Call this inside `entered`."""
        self.begin_clean_up()
        try:
            await self._wait_for_members()
            # One at a time, because a generator's clean-up may use those that it iterates.
            while self._owns_all_children and self._close_oldest_generator():
                await self._wait_for_members()
        except asyncio.CancelledError:
            for member in self._awaited():
                self._cancel(member)
            raise
        finally:
            self.ending = Ending.COMPLETE
            self.activity.thread_wait.end()
            self._alarm.set(NEVER)
        if self._survivors is not None:
            for survivor in list(self._members) or self._open_generators():
                self._survivors.add(self._shard, survivor, name_of(survivor))
            for call, record in self._thread_calls.copy().items():
                self._survivors.add(self._shard, call, record.name)
            for thread in self._threads:
                self._survivors.add_thread(self._shard, thread)

    def _close_oldest_generator(self) -> bool:
        generators = self._open_generators()
        if not generators or self._generators is None:
            return False
        del self._generators[generators[0]]  # it may refuse to close
        asyncio.create_task(generators[0].aclose())  # noqa: RUF006 - it becomes a member
        return True

    async def _wait_for_members(self) -> None:
        while True:
            if self._generators is not None or self._thread_calls:
                # The event loop begins to close the generators that were dropped, and tells
                # `add_thread_call` of the results that the last step has cancelled.
                await asyncio.sleep(0)
            self.ending = Ending.RETURNED
            for call, record in self._thread_calls.copy().items():
                self._report_if_overtaken(call, record)
            if not self._awaited() and self._clock() >= self._threads_awaited_until():
                return
            self._all_ended = asyncio.Event()
            self.review()
            await self._all_ended.wait()

    def _awaited(self) -> list[M]:
        members = self._members.values()
        return [one for one in members if one.role is not Role.SHARED or one.is_cancelled]

    def _deadlines(self, **events: float) -> Deadlines:
        ends_at = lease_ends_at(self._shard)
        return stop_deadlines(self._limits, lease_ends_at=ends_at, has_late_block=False, **events)

    def review(self) -> None:
        """Take the steps that are due, and set the alarm for the next."""
        if self.ending is not Ending.COMPLETE:
            now = self._clock()
            later = [at - now for at in self._take_due_steps(now) if at > now]
            self._alarm.set(min(later, default=NEVER))

    def _take_due_steps(self, now: float) -> list[float]:
        """Take the steps that are due, and return the deadlines of all steps."""
        if self.ending < Ending.CLEANING_UP:
            return []
        awaited, threads_until = self._awaited(), self._threads_awaited_until()
        if self._all_ended is not None and not awaited:
            if now >= threads_until:
                self._all_ended.set()
            elif not (self._owns_all_children and self._open_generators()):  # they may yet save
                self.activity.thread_wait.begin()
        cut_at = self._deadlines(cancelled_at=self._cancelled_at).cut_at
        if awaited and now >= cut_at:
            key, why = self._shard.key, why_lease_ends(self._shard)
            _log.error("task_outlasted_lease shard=%r: %s", key, why)
            self.error = TimeoutError("the task did not end after its cancellation")
            self._cancelled_at = now
            cut_at = self._deadlines(cancelled_at=now).cut_at
            for member in awaited:
                self._cancel(member)
        lost = [member for member in awaited if member.has_lost_cancellation]
        return [cut_at, threads_until, *(self._repeat_cancellation(one, now) for one in lost)]

    def _repeat_cancellation(self, member: M, now: float) -> float:
        """Cancel the task again if that is due, and return when it is."""
        member.lost_at = min(member.lost_at, now)
        deadlines = self._deadlines(cancellation_lost_at=member.lost_at)
        repeat_at = deadlines.repeat_at
        if self._has_clean_up_raised:
            # A task group replaces its cancellation with such an error, so this may be a `finally`.
            repeat_at = max(repeat_at, deadlines.cancel_all_at)
        if now >= repeat_at:
            if self._shard.lease_left_s:  # later repeats come too fast to log
                _log.warning(
                    "task_cancelled_again shard=%r hint=%s",
                    self._shard.key,
                    "it caught its cancellation and went on; save state in a `finally`",
                )
            self._cancel(member)
        return repeat_at
