"""Virtual time for an asyncio event loop: when the loop is idle, time jumps to the next timer."""

import asyncio
import math
import selectors
import threading
import time
from collections.abc import Callable, Mapping
from contextvars import Context
from typing import Any, Final

from shard_coordinator._support.user_code.callbacks import THREAD_NAME
from shard_coordinator.testing.kills import is_killed

# A thread still running after this much real time is assumed to be waiting for virtual time.
THREAD_PATIENCE_S: Final = 0.5
# Real time allowed for data to cross a loopback socket.
SOCKET_PATIENCE_S: Final = 0.001
# asyncio runs a timer when its deadline is less than the time plus this.
_RESOLUTION_S: Final = time.get_clock_info("monotonic").resolution
_OWN_SOCKETS: Final = 1  # the event loop's own wakeup socket


class TimeLimitReached(RuntimeError):  # noqa: N818 - a released name
    """The test exceeded its virtual time limit, probably waiting for something in vain."""


class VirtualTime:
    """Controls an event loop's clock between `take` and `give_back`.

    `limit_s` ends a stuck test, whose heartbeats would otherwise keep it running forever.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, limit_s: float) -> None:
        if not hasattr(loop, "_selector"):
            raise RuntimeError(
                f"virtual time does not support {type(loop).__name__}: run tests on"
                " asyncio's own event loop"
            )
        self._loop: Final[Any] = loop
        self._now_s = loop.time()
        self._ends_at = self._now_s + limit_s
        self._selector: Final[selectors.BaseSelector] = self._loop._selector  # noqa: SLF001
        self._in_executor: Final = loop.run_in_executor
        self._schedule: Final = loop.call_at
        self._pending = 0  # unfinished `run_in_executor` calls
        self._busy_threads = 0
        self._users = 1
        self._is_restored = False
        self._changed_at = 0.0  # real time of the last thread or socket activity

    def now(self) -> float:
        """Return the virtual time. Thread-safe."""
        return self._now_s

    @classmethod
    def shared(cls, loop: asyncio.AbstractEventLoop, limit_s: float) -> VirtualTime:
        """Return the loop's virtual time, installing it if necessary. Pair with `give_back`."""
        selector = getattr(loop, "_selector", None)
        if isinstance(selector, _VirtualSelector):
            selector.owner.extend(limit_s)
            return selector.owner
        instance = cls(loop, limit_s)
        instance.take()
        return instance

    def extend(self, limit_s: float) -> None:
        """Add a user, and allow at least `limit_s` more seconds."""
        self._users += 1
        self._ends_at = max(self._ends_at, self._now_s + limit_s)

    def take(self) -> None:
        """Switch the event loop to virtual time."""
        self._loop.time = self.now
        self._loop.call_at = self._call_at
        self._loop._selector = _VirtualSelector(self)  # noqa: SLF001
        self._loop.run_in_executor = self._run_in_executor
        # Called just before the loop closes. Joining its threads needs real time.
        self._loop.shutdown_default_executor = self._shut_down

    def give_back(self) -> bool:
        """Remove a user, and return whether it was the last.

        After the last, the loop's clock runs in real time again, from its current value.
        """
        self._users -= 1
        if self._users > 0:
            return False
        if self._is_restored:
            return True
        self._is_restored = True
        ahead_s = self._now_s - time.monotonic()
        self._loop.time = lambda: time.monotonic() + ahead_s
        self._loop._selector = self._selector  # noqa: SLF001
        del self._loop.call_at, self._loop.run_in_executor, self._loop.shutdown_default_executor
        return True

    def skip(self, seconds: float) -> None:
        """Advance time without running timers, as if the process were paused."""
        self._now_s += seconds

    def select(self, timeout_s: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return ready I/O events. If there are none, advance to the next timer."""
        if self._now_s + _RESOLUTION_S == self._now_s:
            # After 194 days of uptime adding `_RESOLUTION_S` no longer changes the time, and a
            # timer due now would never run.
            self._now_s = math.nextafter(self._now_s, math.inf)
        if timeout_s is not None and timeout_s <= 0.0:
            events = self._selector.select(0)
        else:
            events = self._selector.select(None if timeout_s is None else self._real_wait_s())
            if not events and timeout_s is not None:
                self._now_s += timeout_s
                if self._now_s > self._ends_at:
                    self._ends_at = float("inf")  # raise only once, so that cleanup can run
                    raise TimeLimitReached(
                        "virtual time limit reached: the test is stuck, or needs a higher limit"
                    )
        if events:
            self._changed_at = time.monotonic()
        return events

    def _call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self._schedule(when, self._run_timer, when, callback, args, context=context)

    def _run_timer(
        self, when: float, callback: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        """Advance to the deadline, since asyncio runs timers up to `_RESOLUTION_S` early.

        Otherwise tasks that wait again for the remainder keep the loop busy, and time stops.
        """
        self._now_s = max(self._now_s, when)
        if not is_killed():
            callback(*args)

    def _real_wait_s(self) -> float:
        """Return how much real time to wait for threads and sockets before advancing."""
        busy = self._pending + sum(thread.name == THREAD_NAME for thread in threading.enumerate())
        now = time.monotonic()
        if busy != self._busy_threads:
            self._busy_threads, self._changed_at = busy, now
        if busy and (left_s := self._changed_at + THREAD_PATIENCE_S - now) > 0.0:
            return left_s
        return SOCKET_PATIENCE_S if len(self._selector.get_map() or ()) > _OWN_SOCKETS else 0.0

    def _run_in_executor(
        self, executor: Any, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._in_executor(executor, function, *args)
        self._pending += 1
        future.add_done_callback(self._executor_call_done)
        return future

    async def _shut_down(self, *args: Any) -> None:
        self._users = 0
        self.give_back()
        await self._loop.shutdown_default_executor(*args)

    def _executor_call_done(self, _: asyncio.Future[Any]) -> None:
        self._pending -= 1


class _VirtualSelector(selectors.BaseSelector):
    """Wraps the event loop's selector so that timeouts advance virtual time."""

    def __init__(self, owner: VirtualTime) -> None:
        self.owner: Final = owner
        self._real: Final = owner._selector  # noqa: SLF001 - part of VirtualTime

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        return self.owner.select(timeout)

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._real.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._real.unregister(fileobj)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._real.modify(fileobj, events, data)

    def get_key(self, fileobj: Any) -> selectors.SelectorKey:
        return self._real.get_key(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._real.get_map()

    def close(self) -> None:
        self._real.close()
