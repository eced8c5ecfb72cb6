"""The record of one shard in this process, from its first callback to the end of its stop.

It restarts a task or generator that ends too early, so the reconciler sees one running shard.

An executor's `state` has a run of its own, around that of the task. A failed task restarts with the
state that is in memory. A failed state stops the task first, and both start again.

An error of the task skips no save. The task may catch a failed `save()`, and go on with a value
that is lost, so the end of each call tells the task that holds the state, which is then loaded
again.
"""

import asyncio
import contextlib
import enum
import logging
from collections.abc import Callable
from typing import Any, Final, Protocol

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.contexts import executor_context
from shard_coordinator._support.user_code.callbacks import catch_callback, run_callback
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.executor.deadlines import NEVER
from shard_coordinator.executor.runs.code import ShardCode
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.scope import Scope
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.executor.shards.work import Step, WorkWait, WorkWaits
from shard_coordinator.ownership.finishes import Finish
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import LEASE_ENDED, HandleState, Shard
from shard_coordinator.wire.protocol import HeartbeatAnswer, JobReport

_log: Final = logging.getLogger("shard_coordinator.bodies")

_RESTART_MIN_S: Final = 0.25  # after a run that was right to end, if the shard stays after all
_SERVE_ONCE_S: Final = 1.0  # if it was finished during its start; waiting callers retry more often


class Stage(enum.Enum):
    """Where a shard is in its life. It only advances, except when a queued stop is withdrawn."""

    STARTING = enum.auto()  # until its start has returned, also while it is only prepared
    SERVING = enum.auto()
    WAITING = enum.auto()  # its stop waits for a turn or for work; it serves while it is owned
    STOPPING = enum.auto()


class ScheduledJobs(Protocol):
    """The part of `@executor.job` in the life of each shard."""

    def start(self, run: ShardRun) -> None:
        """Schedule the jobs of a shard that has started."""

    def follow_version(self, key: str, *, restarts: bool) -> None:
        """Read the schedules of a shard whose key has a new version."""

    def precede_stop_code(self, shard: Shard) -> None:
        """Note that the shard's generator or `on_stop` now saves, and waits for no run."""

    async def stop(self, shard: Shard) -> None:
        """Return once the shard may be released. Its other code has stopped."""

    def report(self) -> dict[str, JobReport]:
        """Describe each job for a heartbeat."""

    def follow_leader(self, response: HeartbeatAnswer) -> None:
        """Act on the response to a heartbeat."""


class ShardRun:
    """One shard's stage, current run and queued stop. Only this class changes its ownership."""

    def __init__(
        self,
        handle: Shard,
        state: HandleState,
        code: ShardCode,
        failures: FailureLog,
        on_change: Callable[[ShardRun], object],
    ) -> None:
        """`on_change` is called when a queued stop needs another `review`."""
        self.key: Final = handle.key
        self.handle: Final = handle
        self.state: Final = state
        state.handle = handle
        self.stage = Stage.STARTING
        self._code: Final = code
        self._failures: Final = failures
        self._clock: Final = handle.activity.clock
        self._run: Run | None = None  # the last one that has started
        self._state_run: Run | None = None  # likewise
        self.has_run_failed = False  # one of those has
        self._scopes: list[Scope[Any]] = []  # of those, and of earlier runs that have survivors
        self.is_task_finished = False  # it has called `finish`, and no request has come since
        self._is_kept_by_pin = False
        self._started_at = NEVER
        self._restart: asyncio.Task[None] | None = None
        self._delay_ended: asyncio.Event | None = None  # that of the last restart
        self._wait: WorkWait | None = None
        self._alarm: Final = Alarm(lambda: on_change(self))

    @property
    def is_serving(self) -> bool:
        """Whether it has the state that requests need."""
        run = self._state_run or self._run
        return self.state.is_started if run is None else run.is_serving

    @property
    def _runs(self) -> list[Run]:
        """The runs in the order in which they stop."""
        return [run for run in (self._run, self._state_run) if run is not None]

    @property
    def _is_state_closed(self) -> bool:
        return self._state_run is not None and not self._state_run.is_serving

    @property
    def has_code(self) -> bool:
        """Whether it has a state, a task, a generator or callbacks."""
        return not self._code.is_empty

    @property
    def admits_jobs(self) -> bool:
        """Whether a scheduled job may begin."""
        return self._is_staying() and self.is_serving and not self.handle.activity.is_stopping

    # Ownership

    def grant(self, epoch: int, lease: Lease, *, follows_clean_stop: bool) -> None:
        """Let the shard act, from the beginning of its start."""
        self.adopt(epoch)
        self.state.lease, self.state.is_granted = lease, True
        self.state.last_stop_was_clean = follows_clean_stop

    def adopt(self, epoch: int) -> None:
        """Continue under a higher epoch, which renewals cover again."""
        self.state.epoch, self.state.ends_at = epoch, NEVER

    def revoke(self) -> None:
        """Make `may_act()` false."""
        if self.state.is_granted:
            self.state.is_granted = False
            self.handle.activity.notify()

    def limit_lease(self, ends_at: float, cause: str = LEASE_ENDED) -> None:
        """Let no renewal extend the shard's time beyond `ends_at`."""
        if ends_at < self.state.ends_at:
            self.state.ends_at, self.state.end_cause = ends_at, cause
        self.handle.activity.notify()
        for run in self._runs:
            run.scope.note_change()

    # Starts and restarts

    async def prepare(self) -> None:
        """Call `on_prepare`."""
        if self._code.on_prepare is not None:
            await run_callback(self._code.on_prepare, self.handle)
        self.state.was_prepared = True

    async def start(self) -> None:
        """Start the first run. Raises what its start raises."""
        await self._start_run()
        self.stage, self.state.is_started = Stage.SERVING, True
        activity = self.handle.activity
        activity.touch()
        if activity.finish.at is not None:
            activity.finish.at = self._clock() + _SERVE_ONCE_S
            if activity.finish.reason is Finish.DONE:
                activity.finish.reason = Finish.DURING_START

    async def _start_run(self) -> None:
        """Load the state unless it is open, and then start the other code."""
        if self._state_run is None or self._is_state_closed:
            state_run = self._code.new_state_run(self.handle, self._stop_task_of_failed_state)
            if state_run is not None:
                await self._begin(state_run)
                self._state_run, self._run = state_run, None
        if not self._is_state_closed and (run := self._code.new_run(self.handle)) is not None:
            await self._begin(run)
            self._run = run

    async def _begin(self, run: Run) -> None:
        current = [one.scope for one in self._runs]
        self._scopes = [one for one in self._scopes if one in current or one.has_survivors]
        self._scopes.append(run.scope)
        await run.start(lambda error: self._run_ended(run, error))
        self._started_at, self.has_run_failed = self._clock(), False

    async def _stop_task_of_failed_state(self) -> None:
        if self.stage is Stage.STOPPING:  # `stop` ends the task, and reports its error
            if self._run is not None:
                await self._run.wait()
            return
        if self._restart is not None:
            self._restart.cancel()
        self.is_task_finished = False
        if self._run is not None:
            await catch_callback(self._run.stop(), "task", self.handle)

    def refuse_finish(self, *, is_pinned: bool) -> None:
        """Serve again, because the coordinator keeps the shard."""
        self._is_kept_by_pin = is_pinned
        if self._run is not None and not self.handle.activity.finish.was_unlisted:
            self._run.note_refused_finish()
            self.is_task_finished |= self._restart is None or self._restart.done()
        self.handle.activity.finish.at = None

    def run_finished_task_again(self) -> None:
        """Note a request for a shard whose `finish` was refused. Thread-safe.

        Without a pin, that request would have created the shard again, and so have run its task.
        In a fixed namespace no request does that, so a task there may rely on running only once. A
        restart at the refusal would repeat such a task without end.
        """
        if self._is_kept_by_pin:
            self.is_task_finished = False
            self.handle.activity.notify()

    def _run_ended(self, run: Run, error: BaseException | None) -> None:
        shard = self.handle
        self.has_run_failed |= error is not None
        if self.stage is Stage.STOPPING:
            if error is not None:
                _log.info("run_failed_during_stop shard=%r error=%r", self.key, error_text(error))
            return
        for use in () if self.is_serving else shard.activity.requests():
            if use.is_stream:  # it would wait for ever for changes of the state that has ended
                use.interrupt()
        if run is self._run and self._is_state_closed:
            return  # it starts again after the state
        is_finished = shard.is_finished and not shard.activity.finish.was_unlisted
        if error is None and is_finished and run is self._run:
            self._failures.forget(shard)
            self.is_task_finished = True
        elif not run.has_returned_after_refusal:
            self.is_task_finished = False
        delay_s = _RESTART_MIN_S
        if error is not None and self._code.is_leaving and not run.may_lose_state:
            # The signal that ends this process may have ended the task's child processes too.
            text = error_text(error)
            _log.warning("task_ended_during_exit shard=%r error=%r", self.key, text, exc_info=error)
        elif error is not None:
            if self._state_run is not None and shard.activity.blocks.has_failed:
                shard.activity.blocks.awaits_retry = True
            delay_s = self._record(run, error, ran_s=self._clock() - self._started_at)
        if not self._code.is_leaving:
            restart = self._start_again(run, delay_s)
            self._restart = asyncio.create_task(restart, context=executor_context())

    async def _start_again(self, ended: Run, delay_s: float) -> None:
        while self.stage is not Stage.STOPPING:
            await self._wait_out(delay_s)
            for run in self._runs:
                await run.wait()
            await self.handle.activity.wait_until(self._may_restart)
            if self.handle.activity.is_stopping:  # until the coordinator retires it or declines to
                delay_s = _RESTART_MIN_S
                continue
            self.state.last_stop_was_clean = False  # the last run was the one that has ended here
            try:
                await self._start_run()
            except Exception as error:  # noqa: BLE001 - user code
                delay_s = self._record(ended, error, ran_s=0.0)
            else:
                self._failures.record_restart(self.handle)
                if (activity := self.handle.activity).blocks.awaits_retry:
                    activity.blocks.awaits_retry = False
                    activity.touch()  # the task may take a while to reach its first block
                if self._wait is not None:
                    self._wait.follow_task()
                return

    async def _wait_out(self, delay_s: float) -> None:
        ended = self._delay_ended = asyncio.Event()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ended.wait(), delay_s)

    def end_restart_delay(self) -> None:
        """Begin the next attempt now, if the shard waits for one."""
        if self._delay_ended is not None:
            self._delay_ended.set()

    def _may_restart(self) -> bool:
        if self.is_task_finished:
            return False
        if self._wait is None or self._code.is_leaving:
            return self._is_staying()
        return self.handle.may_act() and self._wait.admits_restart(self._clock())

    def _is_staying(self) -> bool:
        return self.stage is Stage.SERVING and self.handle.may_act() and not self._code.is_leaving

    def _record(self, run: Run, error: BaseException, *, ran_s: float) -> float:
        """Log and count a failure, and return the delay before the restart."""
        shard = self.handle
        count, delay_s = self._failures.record(shard, error, ran_s)
        _log.error(
            "shard_body_failed shard=%s namespace=%s failures=%d restart_in_s=%.1f",
            shard.key,
            shard.namespace,
            count,
            delay_s,
            exc_info=error,
        )
        if count == 1 and run.may_lose_state:
            shard.report_failure(error_text(error), cause=error)
        return delay_s

    # The stop

    def queue_stop(self, waits: WorkWaits, *, is_required: bool, is_ending: bool) -> None:
        """Record a queued stop, or update it. A shard that is ending admits no more work."""
        activity, now = self.handle.activity, self._clock()
        if is_required:
            activity.set_wanted(is_wanted=True)
        if self._wait is None:
            self.stage, self._wait = Stage.WAITING, waits.begin(self.handle, now)
            activity.watch(self._alarm.wake)
        self._wait.update(now, is_required=is_required, is_ending=is_ending)

    def review(self, now: float, *, has_turn: bool) -> Step:
        """Return the next step of the queued stop."""
        if self._wait is None:
            return Step.STOP
        step = self._wait.review(now, has_turn=has_turn)
        self._alarm.set(self._wait.next_review_at(now) - now)
        return step

    def withdraw_stop(self) -> None:
        """Serve as before, because the move was withdrawn."""
        self._leave_queue(Stage.SERVING)
        if self._wait is not None:
            self._wait.withdraw()
            self._wait = None
        self.handle.activity.set_wanted(is_wanted=False)
        self.handle.activity.stop_record.forget_warnings()
        self.handle.activity.reopen()

    def begin_stop(self) -> None:
        """Stop serving. `end_work` and `stop` follow."""
        self._leave_queue(Stage.STOPPING)
        self.revoke()

    def limit_thread_waits(self, ends_at: float) -> None:
        """Wait for the calls in threads that the stop cuts at most until then."""
        for run in self._runs:
            run.scope.limit_thread_waits(ends_at)

    def _leave_queue(self, stage: Stage) -> None:
        self.stage = stage
        self.handle.activity.unwatch(self._alarm.wake)
        self._alarm.set(NEVER)

    async def end_work(self, *, is_overdue: bool) -> bool:
        """End the connections and any remaining work. Return whether all have ended."""
        self.handle.activity.set_wanted(is_wanted=True)
        return self._wait is None or await self._wait.finish(is_overdue=is_overdue)

    def interrupt_spared(self) -> None:
        """Cancel the blocks that the stop has left to their store."""
        if self._wait is not None:
            self._wait.interrupt_spared()

    def has_task(self, task: asyncio.Task[Any]) -> bool:
        """Whether the task belongs to a current run. Thread-safe."""
        return any(run.scope.has_task(task) for run in self._runs)

    async def stop(self) -> None:
        """End the task or other code, then the state. Raises an error that may have cost state."""
        if self._restart is not None and self._restart.cancel():
            await asyncio.wait({self._restart})
        if self._runs:
            async with contextlib.AsyncExitStack() as stops:  # an error must not skip the save
                stops.callback(self.interrupt_spared)
                for run in reversed(self._runs):
                    stops.push_async_callback(run.stop)
        elif self._code.on_stop is not None:  # the shard was only prepared
            await run_callback(self._code.on_stop, self.handle)

    def why_unclean(self) -> str:
        """Say why the stop that has just returned may leave the next owner something to recover."""
        return self.handle.activity.stop_record.why_unclean(
            has_failed=self.has_run_failed,
            has_survivors=any(scope.has_survivors for scope in self._scopes),
            has_lease=self.handle.may_save(),
        )

    def has_failed_or_lost_lease(self) -> bool:
        """Whether the stop that has just returned is unclean for one of these two reasons."""
        return self.has_run_failed or not self.handle.may_save()

    def abandon(self) -> list[asyncio.Task[None]]:
        """End without a stop, because the executor has ended. Return the tasks that are ending."""
        self.begin_stop()
        ending = []
        if self._run is not None and (task := self._run.abandon()) is not None:
            ending.append(task)
        if self._restart is not None and self._restart.cancel():
            ending.append(self._restart)
        return ending
