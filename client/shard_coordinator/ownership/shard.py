"""The thread-safe `Shard` handle that callbacks receive, and the state behind it."""

import asyncio
import contextvars
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, NoReturn

from shard_coordinator._support.contexts import current_run
from shard_coordinator._support.frameworks.loaded import loaded_frameworks
from shard_coordinator._support.green_threads import running_loop
from shard_coordinator._support.in_use import in_use_manager
from shard_coordinator._support.thread_gate import thread_gate
from shard_coordinator.errors import LeaseLost
from shard_coordinator.ownership.activity import STATE_USE, Activity, ShardTaskScope
from shard_coordinator.ownership.blocks import Block, is_in_stream
from shard_coordinator.ownership.finishes import Finish
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.participants import Participants
from shard_coordinator.ownership.request_counts import RequestCounts
from shard_coordinator.ownership.requests import Request
from shard_coordinator.ownership.work import Work, has_entry, open_work, refusal

# The largest load that the API accepts.
LOAD_MAX: Final = 1e12
# The largest memory value that the API accepts.
MEMORY_MAX: Final = 2**53 - 1

LEASE_ENDED: Final = "the executor's lease has ended"
# How often a waiting thread checks a lease that continues past its expiry.
_LEASE_CHECK_S: Final = 0.5


on_job: Final = contextvars.ContextVar[Callable[["Shard", Block], object] | None](
    "on_job", default=None
)
"""Learns of each `in_use` block in this context, and in the tasks and threads that copy it."""


class LoadMeter:
    """Computes a shard's mean load since the last acknowledged report.

    Counts (`add`) and the time-weighted gauge (`set`) feed one running total. If a report is lost,
    the next one covers both periods.
    """

    def __init__(self, now: float) -> None:
        self._lock = threading.Lock()
        self._total = 0.0
        self._gauge = 0.0
        self._gauge_at = now
        self.is_used = False
        self.job_load: float | None = None  # applies unless any other load was recorded
        self.load_min = 0.0  # the same in a recorder's unit, which omits the time that jobs wait
        self._acked_total = 0.0
        self._acked_at = now
        self._sent: tuple[float, float] | None = None  # total and time of the report in flight

    def set_jobs(self, job_load: float, load_min: float) -> None:
        """Set the estimated load of the shard's scheduled jobs."""
        self.job_load, self.load_min = job_load, load_min

    def with_jobs(self, load: float | None) -> float | None:
        """Combine a result of `report` with the load of the shard's scheduled jobs."""
        if not self.is_used:
            return self.job_load
        return None if load is None else max(load, self.load_min)

    def add(self, amount: float) -> None:
        """Add to the running total."""
        if not amount and self.is_used:
            return
        with self._lock:
            self._total += amount
            self.is_used = True

    def set(self, level: float, now: float) -> None:
        """Set the gauge."""
        with self._lock:
            if not self.is_used:
                self._acked_at = now  # the window starts at the first known level
            self._integrate_gauge(now)
            self._gauge = level
            self.is_used = True

    def report(self, now: float, window_min_s: float) -> float | None:
        """Return the mean, or None if no load was ever recorded or the window is too short."""
        if not self.is_used:
            return None
        with self._lock:
            if self._gauge:
                self._integrate_gauge(now)
            window_s = now - self._acked_at
            if window_s < window_min_s or window_s <= 0.0:
                self._sent = None
                return None
            self._sent = (self._total, now)
            mean = (self._total - self._acked_total) / window_s
            return min(mean, LOAD_MAX) if mean > 0.0 else 0.0

    def acknowledge(self) -> None:
        """Start the next window where the last report ended."""
        if self._sent is not None:  # no lock: after a report, no other thread uses these fields
            self._acked_total, self._acked_at = self._sent
            self._sent = None

    def after_fork(self) -> None:
        """Replace the lock in a forked child, because a thread of the parent may have held it."""
        self._lock = threading.Lock()

    def _integrate_gauge(self, now: float) -> None:
        if self._gauge:
            self._total += self._gauge * max(0.0, now - self._gauge_at)
        self._gauge_at = now


class HandleState:
    """The mutable state behind a `Shard` handle. Only its `ShardRun` changes it."""

    __slots__ = (
        "end_cause",
        "ends_at",
        "epoch",
        "handle",
        "is_granted",
        "is_started",
        "key",
        "last_stop_was_clean",
        "lease",
        "memory",
        "meter",
        "must_report_finish",
        "on_failure",
        "on_finish",
        "on_measurement",
        "on_unused",
        "participants",
        "refuse_memory",
        "requests",
        "was_prepared",
        "was_told_to_stop",
    )

    def __init__(self, key: str, epoch: int, lease: Lease, now: float) -> None:
        self.key: Final = key
        self.epoch = epoch
        self.lease = lease  # belongs to the incarnation that started the shard
        self.is_granted = False  # true from the beginning of the start until the stop begins
        self.was_told_to_stop = False  # some of its code has learned that it must stop
        self.must_report_finish = False  # before its release, or the next owner would run it again
        self.is_started = False  # `on_start` succeeded
        self.ends_at = math.inf  # finite once lease renewals no longer cover this shard
        self.end_cause = LEASE_ENDED  # what has set `ends_at`
        self.was_prepared = False
        self.last_stop_was_clean = False
        self.meter = LoadMeter(now)
        self.memory: int | None = None
        self.refuse_memory: Callable[[], object] | None = None  # set if the kit measures `memory`
        self.participants: Participants | None = None
        self.requests: RequestCounts | None = None
        self.handle: Shard | None = None
        self.on_measurement: Callable[[], object] = lambda: None  # called from any thread
        self.on_finish: Callable[[Shard], object] | None = None  # called from any thread
        self.on_unused: Callable[[Shard], object] | None = None  # set if the program has wakes
        self.on_failure: Callable[[Shard, str, BaseException | None], object] | None = None


class Shard:
    """A handle to a shard assigned to this executor.

    `on_prepare`, `on_start` and `on_stop` receive the same handle for one run of the shard.
    """

    __slots__ = ("_clock", "_namespace", "_state", "activity")

    def __init__(self, namespace: str, tenure: HandleState, clock: Callable[[], float]) -> None:
        self._namespace: Final = namespace
        self._state: Final = tenure
        self._clock: Final = clock
        self.activity: Final = Activity(clock)
        """The shard's use, as counted by `in_use`, `Switchboard` and the ASGI middleware."""

    def __repr__(self) -> str:
        return f"<Shard {self._namespace}/{self.key} epoch={self.epoch}>"

    @property
    def namespace(self) -> str:
        """The namespace of the shard."""
        return self._namespace

    @property
    def key(self) -> str:
        """The shard's name within its namespace."""
        return self._state.key

    @property
    def epoch(self) -> int:
        """The fencing token. Pass it to stores that can reject lower epochs.

        It can increase while the shard runs, so read it for each write.
        """
        return self._state.epoch

    @property
    def last_stop_was_clean(self) -> bool:
        """Whether the shard's last owner has confirmed a stop without an error.

        If not, recover in the shard's start: that owner may have left work unfinished. It is false
        in any doubt, such as after a crash, a lost lease or interrupted work. It is also false for
        a new key, for one that has ended without a wake, when the shard's code restarts on
        this executor, and in `on_prepare`.

        It is false, too, after a restore, a recovery or a restart of all nodes. In tests, pass
        it to `LoneShard`.
        """
        return self._state.last_stop_was_clean

    @property
    def lease_left_s(self) -> float:
        """Seconds until the shard can be granted elsewhere: the time that a stop has to flush.

        Use `may_act` to decide whether to start new work.
        """
        state = self._state
        return max(0.0, min(state.lease.act_until, state.ends_at) - self._clock())

    def may_act(self) -> bool:
        """Whether this executor owns the shard right now. Check before each side effect.

        The check is local and cheap. It is false once a stop begins or the lease expires, even if
        callbacks hang.
        """
        if self._is_owned():
            return True
        self.activity.note_stop_seen()
        return False

    def _is_owned(self) -> bool:
        state = self._state
        if not state.is_granted:
            return False
        now = self._clock()
        return now < state.ends_at and state.lease.may_act(now)

    def may_save(self) -> bool:
        """Whether no other executor can have the shard yet. Unlike `may_act`, true in its stop."""
        state, now = self._state, self._clock()
        return now < state.ends_at and state.lease.may_act(now)

    def report_failure(self, error: str, *, cause: BaseException | None = None) -> None:
        """Tell the operator that state may be lost, as a failed stop does. Not for threads.

        If `cause` is a `FencedOut`, the report includes the store's epoch.
        """
        if self._state.on_failure is not None:
            self._state.on_failure(self, error, cause)

    def require_owned(self) -> None:
        """Raise `LeaseLost` unless `may_act()`."""
        if not self.may_act():
            raise LeaseLost(f"{self!r} is not owned: its lease expired or it was released")

    def touch(self) -> None:
        """Report a use, which restarts the namespace's `idle_shard_ttl_s`."""
        self.activity.touch(is_use=True)

    @in_use_manager
    def in_use(self, what: str = "in_use()") -> Iterator[None]:
        """Count the block, which may contain `await`, as work on the shard.

        The shard does not time out during the block. A move waits for it, and operators see `what`
        as the reason. If the time for a required move or the lease runs out, the block is cancelled
        at its `await` and raises `LeaseLost`. A thread cannot be cancelled, so it should check
        `may_act`.

        Raises `Misdirected` if the shard is stopping or about to be retired. An async
        `Executor.task` gets its cancellation in place of either error. A task that stops itself can
        begin blocks until it returns, or its time or lease is over. So can a request, job or block
        for which the stop waits, until four of its blocks have ended, or they have taken a second.
        A declared long poll can begin one more, because it may have taken an item.

        If a step inside a request's outermost block is refused after an earlier one has succeeded,
        that block raises `OutcomeUnknown`, so that the request is not repeated. During a stop, that
        error is also a `LeaseLost`.
        """
        activity, around = self.activity, open_work()
        activity.blocks.has_any = True
        block = Block(activity, what, around)
        scope = block.scope
        # A loop of blocks would otherwise never leave a moment without work.
        is_in_move = scope is None and (activity.is_wanted or activity.is_paused)
        if is_in_move and block.worker == activity.blocks.last_worker:
            activity.close_if_no_work()
        # A task's `finally` may still change its stored state, which is saved after it.
        is_last_change = (
            what == STATE_USE and scope is not None and scope.is_cleaning_up() and self.may_save()
        )
        if is_last_change:  # but a request that the scope has claimed remains work
            block.is_held = block.may_last or block.is_in_thread
        is_request = current_run.get() is None and not (around and has_entry(around))
        request = Request.of_block(self, block, around) if is_request else None
        with request or Work(activity, block, around):
            # A pause does not apply, because a request that was admitted may begin a block.
            is_open = not activity.is_stopping if scope is None else self._task_admits(scope, block)
            if is_in_move and what != STATE_USE and is_in_stream(activity, around):
                is_open = not activity.is_closed  # like a new request, as more may follow for ever
            if (is_open and self._is_owned()) or is_last_change or self._admits_late(block, around):
                if (notify := on_job.get()) is not None:
                    notify(self, block)
                try:
                    yield
                except BaseException as error:
                    _note_end(block, activity, around, error)
                    raise
                if around or scope is not None:
                    _note_end(block, activity, around, None)
                return
            if request is not None:
                request.is_served = False
        self._refuse(block)

    def _task_admits(self, scope: ShardTaskScope, block: Block) -> bool:
        is_admitted = scope.admits(block)
        if is_admitted and block.is_in_thread:
            thread_gate.wait(lambda: not self._is_owned())  # admitted, so a move waits for it
        return is_admitted

    def _admits_late(self, block: Block, around: tuple[Work, ...]) -> bool:
        return self.may_save() and any(work.admits(block) for work in around)

    def _refuse(self, block: Block) -> NoReturn:
        activity, scope = self.activity, block.scope
        if block.is_in_thread and activity.scope is not None:
            activity.scope.note_refused_thread(block)
        if scope is not None:
            is_between_blocks = scope.is_between_blocks(block)
            activity.stop_record.note_refusal(block.worker(), is_between_blocks=is_between_blocks)
            scope.refuse_work()
        error = refusal(f"shard {self.key!r} is stopping")
        is_plain_task = scope is None and not block.is_in_thread
        if is_plain_task and activity.is_refused_in_a_loop(block.worker):
            raise asyncio.CancelledError from error
        raise error

    @property
    def is_wanted_elsewhere(self) -> bool:
        """Whether the shard must stop here, for example because of a drain or an exit.

        Long work should then save its progress and end, and no more should begin. Balancing sets
        this only once the shard has no work. It is false again if the move is withdrawn.

        In a task with `stops_itself=True`, it means that the function must return. Balancing then
        sets it too, a drain first waits for the shard's jobs, and it stays true for that call.
        """
        if is_wanted := self._is_wanted(self.activity.own_scope()):
            self._state.was_told_to_stop = True
            self.activity.note_stop_seen()
        if self.activity.scope is not None:
            self.activity.scope.note_stop_check()
        return is_wanted

    def _is_wanted(self, scope: ShardTaskScope | None) -> bool:
        return self.activity.is_wanted if scope is None else scope.must_return()

    async def wanted_elsewhere(self) -> None:
        """Wait until `is_wanted_elsewhere` is true."""
        # A task is marked before the wait, or its cancellation would arrive before it wakes up.
        scope = self.activity.own_scope()
        self.activity.note_stop_seen()
        try:
            await self.activity.wait_until(lambda: self._is_wanted(scope))
            self._state.was_told_to_stop = True
        finally:
            if scope is not None and not self.activity.is_wanted:
                scope.set_stop_seen(is_seen=False)

    def wait_for_stop(self, timeout_s: float | None = None) -> bool:
        """Block this thread until the shard must stop. Return False after `timeout_s`.

            while not shard.wait_for_stop(5):
                poll(shard.key)

        A task that runs in a thread cannot be cancelled, so it must return once this is true.
        """
        if timeout_s != 0 and running_loop() is not None:
            raise RuntimeError(
                "wait_for_stop() would block the event loop; an async task is cancelled instead"
            )
        for framework in loaded_frameworks():
            framework.before_stop_check(waits=timeout_s != 0)
        deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        while not self._must_stop():
            if (left_s := deadline - time.monotonic()) <= 0:
                if running_loop() is None:
                    thread_gate.wait(self._must_stop)
                return self._must_stop()
            # A blocked event loop could not wake the thread at the end of the lease.
            lease_s = min(self.lease_left_s or _LEASE_CHECK_S, threading.TIMEOUT_MAX)
            self.activity.block_until(self._must_stop, min(left_s, lease_s))
        return True

    def _must_stop(self) -> bool:
        scope = self.activity.own_scope()
        if scope is not None and scope.is_ending:
            self.activity.note_stop_seen()
            return True
        return self.is_wanted_elsewhere or self.is_finished or not self.may_act()

    def finish(self) -> None:
        """Retire the shard, because its work is done. Returns at once; safe in any thread.

        The shard admits no more requests, and stops once those in progress have ended. After 5 s,
        it waits for them only as long as a drain does. The next lookup creates it again under a
        higher epoch.

        A shard that is pinned or in a fixed namespace keeps running. A pinned shard's task runs
        again with the next request, as it would without the pin. The call has no effect once the
        shard is stopping. After a call during the start, the shard serves for one second, for the
        requests that started it.

        It cancels the key's wake. But a request that the caller does not belong to may still add
        work. If there is one, `wake_in` is asked as for an idle shard.
        """
        self._finish(Finish.BESIDE_REQUEST if self._has_other_requests() else Finish.DONE)

    def _has_other_requests(self) -> bool:
        own = {work.use for work in open_work()}
        return any(
            use.serves_caller and not (isinstance(use, Block) and use.is_inside(own))
            for use in self.activity.requests()
            if use not in own
        )

    def _finish(self, reason: Finish) -> None:
        state = self._state
        now, finished_at = self._clock(), self.activity.finish.at
        if state.is_granted and (finished_at is None or now < finished_at):
            state.must_report_finish = not self._may_have_work_left()
            self.activity.finish.reason, self.activity.finish.at = reason, now
            self.activity.note_stop_seen()
            self.activity.notify()
            if state.on_finish is not None:
                state.on_finish(self)

    def _may_have_work_left(self) -> bool:
        """Whether a call of `finish` must not overtake a move that has begun.

        Code that knows of the stop may have left its work because of it. A key that only this
        executor's list lacks may be moving to one that lists it.
        """
        activity, scope = self.activity, self.activity.scope
        is_known = self._state.was_told_to_stop or (scope is not None and scope.knows_of_stop)
        return is_known or activity.is_stopping or activity.finish.was_unlisted

    @property
    def is_finished(self) -> bool:
        """Whether `finish` was called, and the coordinator has not refused it."""
        return self.activity.finish.at is not None

    def add_load(self, amount: float = 1.0) -> None:
        """Count load, which is reported as a rate per second. Include requests that you reject.

        A positive amount also counts as a use; see `touch`.
        """
        self._state.meter.add(_validate_load(amount))
        self._state.on_measurement()
        if amount:
            self.activity.touch(is_use=True)

    def set_load(self, level: float) -> None:
        """Set the load until the next call, in the unit of the executor's `capacity`."""
        self._state.meter.set(_validate_load(level), self._clock())
        self._state.on_measurement()

    def set_memory(self, amount: float) -> None:
        """Report the shard's memory in the unit of the memory ceiling. It is rounded up.

        With the executor's `memory_limit`, it only logs a warning.
        """
        if not 0 <= amount <= MEMORY_MAX:
            raise ValueError(f"memory must be between 0 and {MEMORY_MAX}, got {amount!r}")
        if self._state.refuse_memory is not None:
            self._state.refuse_memory()
            return
        self._state.memory = math.ceil(amount)
        self._state.on_measurement()


def _note_end(
    block: Block, activity: Activity, around: tuple[Work, ...], error: BaseException | None
) -> None:
    """Tell the task's scope and the work around it that an admitted block has ended."""
    if block.scope is not None:
        block.scope.note_block_end(block, activity.age_s(block))
    if around and block.what != STATE_USE:  # a store knows better whether its use was a step
        duration_s = activity.age_s(block)
        for work in around:
            work.note_block_end(duration_s, error)
            if isinstance(outer := work.use, Block):
                outer.inner_blocks_ended += 1


def participants_of(shard: Shard) -> Participants | None:
    """Return those of the shard's executor, if it has one."""
    return shard._state.participants  # noqa: SLF001 - a method would be a public name


def lease_ends_at(shard: Shard) -> float:
    """Return when `may_save` becomes false, unless the lease is renewed."""
    state = shard._state  # noqa: SLF001
    is_continued = state.lease.may_act(math.inf)
    return state.ends_at if is_continued else min(state.lease.act_until, state.ends_at)


def why_lease_ends(shard: Shard) -> str:
    """Describe what has limited the time of the shard's stop, for the log."""
    state = shard._state  # noqa: SLF001
    is_limited = state.ends_at <= lease_ends_at(shard)
    return state.end_cause if is_limited else LEASE_ENDED


def end_as_idle(shard: Shard) -> bool:
    """End a shard for which the kit has no more use. Call this on the executor's event loop.

    With wakes, it is reported as idle. It may then stay, and this returns False, for the caller to
    ask again later.
    """
    on_unused = shard._state.on_unused  # noqa: SLF001 - a method would be a public name
    if on_unused is None:
        shard._finish(Finish.UNUSED)  # noqa: SLF001 - as above
    else:
        on_unused(shard)
    return on_unused is None


def finish_as_missing(shard: Shard) -> None:
    """Like `Shard.finish` for a key whose state was not found, but its wake is repeated."""
    shard._finish(Finish.MISSING)  # noqa: SLF001 - a method would be a public name


def _validate_load(load: float) -> float:
    if not 0.0 <= load <= LOAD_MAX:
        raise ValueError(f"load must be between 0 and {LOAD_MAX:g}, got {load!r}")
    return float(load)
