"""Pauses shard callbacks when they keep the event loop from renewing the lease.

A callback can wait for I/O and then hold the GIL or block the loop, so limiting how many begin is
not enough. Instead each one checks, whenever it resumes, whether the loop is late.

A limit on running blocks could deadlock, and a heartbeat thread would wait for the GIL too.
"""

import asyncio
import contextvars
import functools
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

from shard_coordinator._support.contexts import current_executor
from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.green_threads import has_thread_clocks
from shard_coordinator._support.user_code.stepped import Resume, Stepped, Suspended, suspension

_TICK_S: Final = 0.1  # a tick that is late by as much again is a stall
_POLL_S: Final = 0.02
_TURN_S: Final = 0.002  # enough for the loop alone, which is idle for the rest of its turn
_RENEWAL_POLLS: Final = 25  # how long callbacks wait for a renewal that is due, after each stall
# How long a thread waits for the loop to run at all. The loop may need a lock that the thread has.
_LOOP_POLLS: Final = 3
# Per loop iteration. Waking thousands at once would itself be a stall, and they would wait again.
_WAKE_MAX: Final = 32
_CHECK_S: Final = 0.001  # between a thread's checks
_MANY_CALLS: Final = 10_000  # calls and returns, which the checks slow down by 3 ms in all
_COMPUTING_MAX_S: Final = 5.0  # how long other threads make way for one that computes

current: Final = contextvars.ContextVar["Pacer | None"]("pacer", default=None)


def paced[T](awaitable: Awaitable[T]) -> Awaitable[T]:
    """Apply the current pacer, if any, to the steps of an awaitable."""
    pacer = current.get()
    return awaitable if pacer is None else pacer.steps(awaitable)


class Pacer:
    """Gives the event loop a turn after each stall, which lasts until a due renewal is done."""

    def __init__(self, clock: Callable[[], float], is_renewal_due: Callable[[], bool]) -> None:
        self._clock: Final = clock
        self._is_renewal_due: Final = is_renewal_due
        self.paused_s = 0.0  # in total, while tasks were ready to run
        self.at_risk_at = math.inf  # when the renewal is so late that child tasks are paced too
        self._stalls_at = math.inf  # infinite unless a tick is scheduled
        self._excused_until = -math.inf  # threads do not wait for a loop that is blocked otherwise
        self._is_holding = False
        # Starts and stops hold a slot while they wait, so they go before the steps of tasks.
        self._entering: Final[deque[asyncio.Future[None]]] = deque()
        self._resuming: Final[deque[asyncio.Future[None]]] = deque()
        self._thread_count = 0
        self._unchecked: Final = threading.Lock()  # held by the one thread that makes no checks
        self._computing: tuple[float, Callable[[], float]] = (-math.inf, time.process_time)
        register_after_fork(self, Pacer._after_fork)

    def _after_fork(self) -> None:
        """A child that a callback has forked keeps its checks, but has no loop to wait for."""
        self._excused_until = math.inf

    # On the event loop

    async def enter(self) -> None:
        """Pace the callbacks of this task and of the tasks that it creates, and wait for a turn."""
        self.claim_context()
        while self._clock() > self._stalls_at:
            self._entering.append(asyncio.get_running_loop().create_future())
            await self._entering[-1]

    def claim_context(self) -> None:
        """Pace the callbacks that run in this context, or in a copy of it."""
        current.set(self)
        current_executor.set(self)  # each executor has one pacer, which all its callbacks enter

    def admits_step(self) -> bool:
        """Whether a step may run at once. If not, `enter` waits for a turn."""
        if self._stalls_at == math.inf:
            self._schedule_tick()
        return self._clock() <= self._stalls_at

    def _wake_some(self) -> None:
        if self._clock() > self._stalls_at:
            return  # the next tick goes on
        for _ in range(_WAKE_MAX):
            if not (queue := self._entering or self._resuming):
                return
            if not (waiter := queue.popleft()).done():
                waiter.set_result(None)
        asyncio.get_running_loop().call_soon(self._wake_some)

    def pause(
        self, now: float, error: BaseException | None, *, is_stop: bool = False
    ) -> asyncio.Future[None] | None:
        """Return what a step must wait for if the loop is late. A cancellation never waits."""
        if error is None and now > self._stalls_at:
            queue = self._entering if is_stop else self._resuming
            queue.append(suspension())
            return queue[-1]
        self._schedule_tick()
        return None

    def steps[T](self, awaitable: Awaitable[T]) -> Awaitable[T]:
        """Pause an awaitable before each of its steps while the loop is late."""
        return Stepped(awaitable.__await__(), self._step)

    def later_steps(self, steps: Any, waiter: Any) -> Awaitable[Any]:
        """Like `steps`, after a first step that was admitted, and has returned `waiter`."""
        return Suspended(steps, self._step, waiter)

    def _step(self, resume: Resume, error: BaseException | None) -> Any:
        try:
            return self.pause(self._clock(), error) or resume(error)
        finally:
            del error

    async def call[T](self, function: Callable[[], T], in_thread: Callable[..., Awaitable[T]]) -> T:
        """Run a function with `in_thread`, and pause it between calls while the loop is late."""
        self._thread_count += 1
        self._schedule_tick()
        try:
            return await in_thread(functools.partial(self._call_with_checks, function))
        finally:
            self._thread_count -= 1

    def _schedule_tick(self) -> None:
        if self._stalls_at == math.inf:
            self._stalls_at = self._clock() + 2 * _TICK_S
            asyncio.get_running_loop().call_later(_TICK_S, self._tick, 0)

    def _tick(self, polls: int) -> None:
        if polls == 0:
            self._is_holding = self._clock() > self._stalls_at
        else:
            self._is_holding = polls < _RENEWAL_POLLS and self._is_renewal_due()
        if self._is_holding:
            delay_s = _POLL_S if polls or self._thread_count else _TURN_S
            self.paused_s += delay_s if self._resuming else 0.0
            asyncio.get_running_loop().call_later(delay_s, self._tick, polls + 1)
            return
        self._stalls_at = math.inf
        self._wake_some()
        if self._thread_count:
            self._schedule_tick()

    # In a callback's thread

    def _call_with_checks[T](self, function: Callable[[], T]) -> T:
        if sys.getprofile() is not None:  # a profiler is using the hook
            return function()
        check_at, calls_left, is_unchecked = -math.inf, _MANY_CALLS, False

        def check(_frame: object, _event: str, _argument: object) -> None:
            nonlocal check_at, calls_left, is_unchecked
            calls_left -= 1
            if not calls_left:
                calls_left, is_unchecked = _MANY_CALLS, self._try_unchecked()
            if time.monotonic() > check_at:
                self._pause()
                check_at = time.monotonic() + _CHECK_S

        sys.setprofile(check)
        try:
            return function()
        finally:
            sys.setprofile(None)
            if is_unchecked:
                self._unchecked.release()

    def _pause(self) -> None:
        """Wait while the loop is late. A loop that does not use its turn is not waited for."""
        polls, since = 0, -math.inf
        while self._clock() > (late_at := max(self._stalls_at, self._excused_until)):
            if since != late_at:
                polls, since = 0, late_at
            if polls >= _LOOP_POLLS + (2 * _RENEWAL_POLLS if self._is_holding else 0):
                self._excused_until = self._clock() + _TICK_S
                return
            time.sleep(_POLL_S)
            polls += 1

    def _try_unchecked(self) -> bool:
        """End the checks, which slow Python code down, for one thread at a time.

        The others wait while it computes. They would only share the GIL with it.
        """
        while not self._unchecked.acquire(blocking=False):
            began_at, cpu_time = self._computing
            try:
                used_s = cpu_time()
                time.sleep(_POLL_S)
                is_computing = cpu_time() - used_s > _POLL_S / 2
            except OSError:  # the thread has ended
                return False
            if not is_computing or time.monotonic() > began_at + _COMPUTING_MAX_S:
                return False
        self._computing = time.monotonic(), _own_cpu_clock()
        sys.setprofile(None)
        return True


def _own_cpu_clock() -> Callable[[], float]:
    """A clock of this thread's CPU time that other threads can read, or else the process's."""
    if not has_thread_clocks():
        return time.process_time
    return functools.partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))
