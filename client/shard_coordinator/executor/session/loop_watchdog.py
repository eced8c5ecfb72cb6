"""Names the code that blocks the event loop while the lease runs out.

It runs in a thread, because the loop may never run again. It does not renew the lease: a worker
whose loop is stuck must lose its shards.
"""

import asyncio
import contextlib
import logging
import math
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator._support.user_code.thread_cpu import current
from shard_coordinator.executor.shards.runner import ShardRunner

_log: Final = logging.getLogger("shard_coordinator.keeper")

# The loop is checked once this part of the lease is left, so a healthy one is never woken.
_LEASE_LEFT_RATIO: Final = 0.5
_RESPONSE_S: Final = 1.0
_NOTICE_S: Final = 600.0
_FRAMES_MAX: Final = 30
_ADVICE: Final = (
    "move blocking calls to asyncio.to_thread, or make the task a plain function;"
    " commit a blocking database session before each `await`"
)


class LoopWatchdog:
    """Watches the running event loop from its creation until `close`."""

    def __init__(self, namespace: str, runner: ShardRunner, clock: Callable[[], float]) -> None:
        self._namespace: Final = namespace
        self._runner: Final = runner
        self._clock: Final = clock
        self._loop: Final = asyncio.get_running_loop()
        self._loop_thread: Final = current.thread
        self._loop_thread_id: Final = threading.get_ident()
        self._closed: Final = threading.Event()
        self._notice, self._blocked_at = "", -math.inf
        with contextlib.suppress(RuntimeError):  # the thread limit was reached
            threading.Thread(target=self._watch, name="shard-watchdog", daemon=True).start()

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def notice(self) -> str:
        """Describe a recent block for operators, or return an empty text."""
        return self._notice if self._clock() < self._blocked_at + _NOTICE_S else ""

    def _watch(self) -> None:
        while not (self._closed.is_set() or self._loop.is_closed()):
            lease = self._runner.lease
            wait_s = lease.act_until - _LEASE_LEFT_RATIO * lease.ttl_s - self._clock()
            if wait_s > 0.0:
                self._closed.wait(wait_s)
            elif lease.ttl_s:
                self._check_loop()
            else:  # it has not joined yet
                self._closed.wait(_RESPONSE_S)

    def _check_loop(self) -> None:
        """Wait for the loop to run a callback, and report it once if it stays in one task."""
        responded, is_reported = threading.Event(), False
        task = asyncio.current_task(self._loop)
        with contextlib.suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(responded.set)
        while not (self._closed.wait(_RESPONSE_S) or responded.is_set() or self._loop.is_closed()):
            before, task = task, asyncio.current_task(self._loop)
            if task is before and not is_reported:
                self._report(task)
                is_reported = True
            if is_reported:
                self._blocked_at = self._clock()

    def _report(self, task: asyncio.Task[Any] | None) -> None:
        key = None if task is None else self._runner.lookups.key_of_task(task)
        if (account := self._loop_thread.account) is not None:  # also knows the shard of a request
            _, (_, key) = account
        frame = sys._current_frames().get(self._loop_thread_id)  # noqa: SLF001 - documented
        stack = "" if frame is None else "".join(traceback.format_stack(frame, _FRAMES_MAX))
        by_shard = "" if key is None else f" by shard {key!r}"
        self._notice = f"the event loop was blocked{by_shard}"
        _log.error(
            "event_loop_blocked namespace=%s shard=%r hint=%s\n%s",
            self._namespace,
            key,
            f"all shards stop if the lease cannot be renewed; {_ADVICE}",
            stack.rstrip(),
        )
