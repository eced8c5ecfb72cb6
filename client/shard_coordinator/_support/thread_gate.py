"""Lets threads begin their steps no faster than the interpreter can run them.

A step is what a thread does after it passes the gate: an `in_use()` block, a call in a pool, or the
work between two calls of `wait_for_stop`.

The event loop needs the GIL again after each system call, and then waits about 5 ms for each thread
that computes. With fifty of them, a heartbeat times out. Running fewer at a time costs no
throughput, because they would only share the GIL.

Each step is expected to use as much CPU as its thread's last one, and takes that from a budget. One
thread refills the budget each time it gets the GIL, by more the sooner it got it. So no step ever
waits for another to end, and a waiting thread that holds a lock cannot cause a deadlock.
"""

import contextlib
import heapq
import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator._support.forks import register_after_fork

_FEW_THREADS: Final = 6  # cannot delay a heartbeat enough, even under a CPU limit
_PROBE_S: Final = 0.002
_SMOOTHING: Final = 0.25  # the GIL goes to a random waiter, so single waits vary widely
# A refill is this much less the wait for the GIL, which keeps the wait below it.
_BUDGET_S: Final = 0.1
_LATE_BUDGET_S: Final = 0.02
_LATE_S: Final = 0.25  # a renewal that is so late lowers the budget
_AT_RISK_S: Final = 1.0  # and one that is so late also delays light steps
_REFILL_MIN_RATIO: Final = 0.05  # other threads may keep the GIL busy for ever
_CROWDED_S: Final = 0.25  # a wait for the GIL that shows that light steps have become heavy
# A step with less CPU time mostly waits for I/O. It is delayed only if the lease is at risk.
_LIGHT_S: Final = 0.005
_FIRST_COST_S: Final = 0.05
_COST_MAX_S: Final = 1.0
_SAME_STEP_S: Final = 0.001  # as from `wait_for_stop` to `in_use`
_CHECK_S: Final = 1.0


@dataclass(order=True, slots=True)
class _Waiter:
    turn: float
    cost_s: float
    admitted: threading.Event = field(default_factory=threading.Event, compare=False)


class ThreadGate:
    """One per process. Threads change the budget without a lock, because it need not be exact."""

    def __init__(self) -> None:
        self._reset()
        register_after_fork(self, ThreadGate._reset)

    def _reset(self) -> None:
        self._leases: dict[Callable[[float], bool], int] = {}  # with the thread of each one's loop
        self._local = threading.local()
        self._arrivals = queue.SimpleQueue[_Waiter | None]()
        self._refilling = threading.Lock()  # held while that thread exists
        self._budget_s = _BUDGET_S
        self._probed_at: float | None = None  # since when that thread has wanted the GIL
        self._turn = 0.0
        self._has_light_queue = False  # which new light steps must not overtake

    @contextlib.contextmanager
    def protecting(self, is_renewal_late: Callable[[float], bool]) -> Iterator[None]:
        """Enable the gate for a lease that this thread's event loop renews."""
        self._leases[is_renewal_late] = threading.get_native_id()
        try:
            yield
        finally:
            self._leases.pop(is_renewal_late, None)
            if self._refilling.locked():
                self._arrivals.put(None)

    def wait(self, is_pointless: Callable[[], bool] = lambda: False) -> None:
        """Block this thread until its next step may begin, or until `is_pointless`."""
        if not self._leases or threading.active_count() <= _FEW_THREADS:
            return
        # The native id also excludes greenlets, which do not compete for the GIL.
        exempt = (threading.main_thread().native_id, *self._leases.values())
        if threading.get_native_id() in exempt:
            return
        local = self._local
        if time.monotonic() < getattr(local, "passed_at", 0.0) + _SAME_STEP_S:
            return
        cpu_s = time.thread_time()
        self._pass(cpu_s - local.cpu_s if hasattr(local, "cpu_s") else None, is_pointless)
        local.cpu_s, local.passed_at = cpu_s, time.monotonic()

    def _pass(self, used_s: float | None, is_pointless: Callable[[], bool]) -> None:
        cost_s = _FIRST_COST_S if used_s is None else min(max(used_s, _LIGHT_S), _COST_MAX_S)
        if self._probed_at is None and self._budget_s >= cost_s:
            self._budget_s -= cost_s
        elif cost_s <= _LIGHT_S and not self._must_light_steps_wait():
            if self._probed_at is None:
                self._request_refill(None)
        else:
            # Fair queueing: each thread gets the same CPU time, so short steps go first.
            waiter = _Waiter(self._turn + (_LIGHT_S if used_s is None else cost_s), cost_s)
            if self._request_refill(waiter):
                while not waiter.admitted.wait(_CHECK_S):
                    if is_pointless() or not self._request_refill(None):
                        waiter.admitted.set()

    def _is_renewal_late(self, by_s: float) -> bool:
        return any(is_late(by_s) for is_late in list(self._leases))

    def _must_light_steps_wait(self) -> bool:
        since = self._probed_at
        is_crowded = since is not None and time.monotonic() > since + _CROWDED_S
        return is_crowded or self._has_light_queue or self._is_renewal_late(_AT_RISK_S)

    def _request_refill(self, waiter: _Waiter | None) -> bool:
        """Wake the thread that refills the budget. Return False if there can be none."""
        if not self._leases:
            return False
        self._probed_at = self._probed_at or time.monotonic()
        if self._refilling.acquire(blocking=False):
            try:
                threading.Thread(target=self._refill, name="shard-thread-gate", daemon=True).start()
            except RuntimeError:  # the thread limit was reached
                self._refilling.release()
                return False
        self._arrivals.put(waiter)
        return True

    def _refill(self) -> None:
        waiters: list[_Waiter] = []
        gil_wait_s = 0.0
        while self._leases or waiters:
            if not waiters and self._arrivals.empty():
                self._probed_at = None
                self._arrivals.put(self._arrivals.get())  # waits for one
            began_at = self._probed_at = self._probed_at or time.monotonic()
            time.sleep(_PROBE_S)
            now = self._probed_at = time.monotonic()
            waited_s = min(now - began_at, 2 * _CROWDED_S)
            gil_wait_s += _SMOOTHING * (waited_s - gil_wait_s)
            full_s = _LATE_BUDGET_S if self._is_renewal_late(_LATE_S) else _BUDGET_S
            self._budget_s += max(full_s - gil_wait_s, _REFILL_MIN_RATIO * full_s)
            self._admit(waiters)
            is_contended = gil_wait_s > _LATE_BUDGET_S
            self._has_light_queue = is_contended and any(w.cost_s <= _LIGHT_S for w in waiters)
            if not waiters:
                self._budget_s = min(self._budget_s, full_s)
        self._probed_at = None
        self._refilling.release()

    def _admit(self, waiters: list[_Waiter]) -> None:
        for _ in range(self._arrivals.qsize()):
            if (waiter := self._arrivals.get()) is not None:
                heapq.heappush(waiters, waiter)
        while waiters and (waiters[0].admitted.is_set() or waiters[0].cost_s <= self._budget_s):
            waiter = heapq.heappop(waiters)
            if not waiter.admitted.is_set():
                self._budget_s -= waiter.cost_s
                self._turn = waiter.turn
                waiter.admitted.set()


thread_gate: Final = ThreadGate()
