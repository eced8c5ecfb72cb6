"""Clocks that leave out the periods in which the test process is blocked or has no CPU."""

import asyncio
import contextlib
import math
import random
import threading
import time
from collections.abc import Iterator

from coordinator.runtime.clock import SystemClock
from shard_coordinator._support.clock import lease_now_s, override_clock
from shard_coordinator.testing.virtual_time import VirtualTime

IDLE_STEP_S = 0.01
"""The longest wait of a loop on `idle_time`, so that the clock also advances for other threads."""

MAX_STEP_S = 0.05
"""The most that the clock advances between two readings."""
READ_EVERY_S = 0.03
"""The clock reads itself this often, so that it keeps real time while its nodes are idle."""


def start_time_for(seed: str) -> float:
    """Return the time at which a virtual clock starts with this test seed."""
    return random.Random(seed).uniform(1_000, 10_000)


class StallFreeClock(SystemClock):
    """Real time without the periods in which the loop was blocked or had no CPU.

    Such a stall stops all nodes at once. On the system clock, the leader would take it for the loss
    of its followers and step down.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._now = self._read_at = time.monotonic()
        with contextlib.suppress(RuntimeError):  # without a running loop, no node runs either
            self._keep_reading()

    def _keep_reading(self) -> None:
        self.monotonic()
        asyncio.get_running_loop().call_later(READ_EVERY_S, self._keep_reading)

    def monotonic(self) -> float:
        with self._lock:
            before, self._read_at = self._read_at, time.monotonic()
            self._now += min(self._read_at - before, MAX_STEP_S)
            return self._now


class LateClock(SystemClock):
    """Real time, but one election timeout behind it until `catch_up()`.

    A single node waits for that timeout before it elects itself. If its clock catches up just after
    the start, it leads at once.
    """

    behind_s = 1.0

    def monotonic(self) -> float:
        return super().monotonic() - self.behind_s

    def catch_up(self) -> None:
        self.behind_s = 0.0


class _IdleTime(VirtualTime):
    def select(self, timeout_s):
        wait_s = IDLE_STEP_S if timeout_s is None else min(timeout_s, IDLE_STEP_S)
        events = self._selector.select(wait_s)
        if not events:
            self.skip(wait_s)
        return events


@contextlib.contextmanager
def idle_time() -> Iterator[None]:
    """Advance the clocks of the event loop and the kit only while the loop waits for events.

    A short timeout then expires only if nothing responds, however busy the machine is. Unlike on
    virtual time, the waits are real, so sockets and threads get their time. A node's own clock is
    not affected. This does nothing on uvloop, or if the loop's clock is already replaced.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, asyncio.SelectorEventLoop) or "call_at" in vars(loop):
        yield
        return
    clock = _IdleTime.shared(loop, limit_s=math.inf)
    offset_s = lease_now_s() - clock.now()
    override_clock(lambda: clock.now() + offset_s)
    try:
        yield
    finally:
        override_clock(None)
        clock.give_back()
