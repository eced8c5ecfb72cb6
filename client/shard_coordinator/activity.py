"""Tracks the use of one shard, and whether it admits new requests."""

import asyncio
import contextlib
import logging
import math
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

from shard_coordinator._support.user_code.task_scope import TaskScope, current_scope
from shard_coordinator.errors import LeaseLost

_log: Final = logging.getLogger("client.keeper")

_CONNECTION_S: Final = 1.0

STATE_USE: Final = "a use of stored state"
"""The `what` of the blocks that `Stored.use` opens."""
# A shard's task may hold its state for as long as it runs, so only a short use counts as work.
_STATE_USE_S: Final = 2.0


class Use:
    """A request or a job in progress, and the ways in which a stop can end it."""

    is_counted = False
    """Whether it was counted as interrupted."""

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it. False for a connection that its client would open again."""
        return True

    @property
    def ends_with_stop(self) -> bool:
        """Whether only the shard's own stop code ends it, so that nothing may wait for it."""
        return False

    @property
    def what(self) -> str:
        """A short description for operators."""
        return ""

    def disconnect(self, now: float) -> None:
        """End a use that is not work. A stop calls this repeatedly until it has ended."""

    def interrupt(self) -> None:
        """Cancel it, if that is possible. Further calls have no effect."""

    def abandon(self) -> None:
        """Note that the shard stops without it, so that its later changes are not saved."""


class Activity:
    """A shard's requests in progress. Thread-safe, because each step is one atomic operation.

    A thread other than the event loop's must call `begin` before it checks `Shard.may_act` and
    `is_closed`. A stop or a retirement then either sees the request, or the request sees it.

    The shard is in one of these states:

    - Open: it admits requests.
    - Paused, from `pause_until` until that time: new requests wait, so that a stop finds a moment
      without work. It then opens again, unless the stop has closed it.
    - Stopping: it admits no requests. `close` and `close_if_no_work` last until `reopen`, and
      `close_if_idle` until its time is over. `finished_at` is final once it has passed.

    Stopping takes precedence over a pause, and `is_closed` covers both. Requests that have begun
    continue in every state. `is_wanted` is independent: it only tells them that a stop is waiting.
    """

    __slots__ = (
        "_clock",
        "_closed_until",
        "_on_change",
        "_paused_until",
        "_requests",
        "_used_at",
        "finished_at",
        "has_only_refused",
        "is_kept",
        "is_restarting",
        "is_wanted",
        "jobs_done",
        "jobs_failed",
        "last_worker",
        "on_paused_end",
        "saves",
        "scope",
        "was_requested",
        "was_unlisted",
    )

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock: Final = clock
        self._requests: Final[dict[object, float]] = {}  # when each began
        self._used_at = clock()
        self._closed_until: float | None = None
        self._paused_until: float | None = None
        self._on_change: Final[dict[Callable[[], object], None]] = {}
        self.on_paused_end: Callable[[], object] | None = None
        """Called in any thread when a request ends during a pause."""
        self.has_only_refused: bool | None = None
        """Whether every request so far ended in a client error. None before the first."""
        self.is_wanted = False
        """Whether the shard has to stop here, now or when its work has ended."""
        self.jobs_done = self.jobs_failed = 0
        """How many `in_use` blocks have ended without an exception, and with an error."""
        self.last_worker: object = None
        """Identifies the task or thread that last left a `Block`."""
        self.finished_at: float | None = None
        """When `Shard.finish` takes effect. The shard is closed from then on."""
        self.saves = 0
        """How many stores are retrying saves for the shard's stop. Each has its own time limit."""
        self.scope: TaskScope | None = None
        """The current run of the shard's task, if it has one."""
        self.is_restarting = False
        """Whether the shard's generator has failed, and no new one has reached its `yield`."""
        self.is_kept: Callable[[], bool] = bool
        """Whether a list of keys keeps the shard, however long it is idle."""
        self.was_unlisted = False
        """Whether a list of keys finished the shard. If that is refused, its task must go on."""
        self.was_requested = False
        """Whether `Executor.owned` has ever returned the shard."""

    def own_scope(self) -> TaskScope | None:
        """Return the scope of the running code if it belongs to this shard's task."""
        scope = current_scope.get()
        return scope if scope is not None and scope.owner is self else None

    def note_stop_seen(self) -> None:
        """Tell the shard's task, if that is the running code, that it has learned of a stop."""
        if (scope := self.own_scope()) is not None:
            scope.note_stop_seen()

    def hold_blocks_of_current_task(self) -> None:
        """Mark the open blocks of a generator that has reached its `yield` as `ends_with_stop`."""
        task = asyncio.current_task()
        for use in self.requests():
            if isinstance(use, Block) and task and use.worker == weakref.ref(task):
                use.is_held = True

    def awaited_requests(self) -> dict[object, float]:
        """Return the requests that can end before the stop code runs, and when each began."""
        requests = self._requests.copy().items()
        return {
            use: at for use, at in requests if not (isinstance(use, Use) and use.ends_with_stop)
        }

    def begin(self, request: object) -> None:
        """Record that a request has begun. Any object that is unique to it identifies it."""
        self._requests[request] = self._clock()

    def end(self, request: object) -> None:
        """Record that a request has ended."""
        self._used_at = self._clock()
        del self._requests[request]
        if self._on_change and not self._requests:
            self._notify()
        if self._paused_until is not None and self.on_paused_end is not None:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self.on_paused_end()

    def set_wanted(self, *, is_wanted: bool) -> None:
        """Set `is_wanted`, and wake the tasks that wait for it."""
        if is_wanted != self.is_wanted:
            self.is_wanted = is_wanted
            self._notify()

    async def wait_until_unused(self, timeout_s: float) -> None:
        """Wait until no request is in progress, at most so long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_until(lambda: not self._requests)

    async def wait_until_wanted(self) -> None:
        """Wait until `is_wanted` is true."""
        await self._wait_until(lambda: self.is_wanted)

    def block_until(self, is_met: Callable[[], bool], timeout_s: float) -> None:
        """Block this thread until `is_met`, a change of `is_wanted` or the timeout."""
        changed = threading.Event()
        notify = changed.set
        self._on_change[notify] = None  # first, so that no change goes unseen
        try:
            if not is_met():
                changed.wait(timeout_s)
        finally:
            del self._on_change[notify]

    async def _wait_until(self, is_met: Callable[[], bool]) -> None:
        changed = asyncio.Event()
        notify = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
        self._on_change[notify] = None  # first, so that no change goes unseen
        try:
            while not is_met():
                await changed.wait()
                changed.clear()
        finally:
            del self._on_change[notify]

    def _notify(self) -> None:
        for notify in list(self._on_change):
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                notify()

    def touch(self) -> None:
        """Record a use without a duration."""
        self._used_at = self._clock()

    def is_open(self, request: object) -> bool:
        """Whether the request is in progress."""
        return request in self._requests

    def age_s(self, request: object) -> float:
        """Return for how long the request has been in progress, or 0."""
        now = self._clock()
        return now - self._requests.get(request, now)

    def requests(self) -> list[object]:
        """Return the requests in progress."""
        return list(self._requests)

    def work(self) -> dict[object, float]:
        """Return the requests for which a move waits, and when each began."""
        requests = self._requests.copy().items()
        return {use: at for use, at in requests if not isinstance(use, Use) or use.is_work}

    @property
    def is_connected(self) -> bool:
        """Whether a request has been open for so long that it may be a WebSocket or a stream."""
        began = list(self.awaited_requests().values()) if self._requests else []
        return bool(began) and self._clock() - began[0] >= _CONNECTION_S

    @property
    def idle_s(self) -> float:
        """Seconds since the shard was last used or started; 0 during a request."""
        return 0.0 if self._requests else self._clock() - self._used_at

    @property
    def is_closed(self) -> bool:
        """Whether new requests must wait, because the shard is paused or about to stop."""
        return self.is_stopping or (self._paused_until is not None and self.is_paused)

    @property
    def is_paused(self) -> bool:
        """Whether new requests wait for a moment, so that the running ones can end."""
        until = self._paused_until
        return until is not None and self._clock() < until

    @property
    def is_stopping(self) -> bool:
        """Whether the shard is closed because it is about to stop or to be retired."""
        since, until = self.finished_at, self._closed_until
        if since is not None and self._clock() >= since:
            return True
        return until is not None and self._clock() < until

    def close_if_idle(self, ttl_s: float, for_s: float) -> bool:
        """Close an open shard for `for_s` if it was unused for `ttl_s`. Return whether it was."""
        if self.is_closed:
            return False
        self._closed_until = self._clock() + for_s  # first, so that no request begins unseen
        is_idle = self.idle_s >= ttl_s
        if not is_idle:
            self.reopen()
        return is_idle

    def close_if_no_work(self) -> bool:
        """Close the shard unless it has work. Return whether it was closed."""
        before, self._closed_until = self._closed_until, math.inf  # first, as in `close_if_idle`
        if has_work := bool(self.work()):
            self._closed_until = before
        return not has_work

    def close(self) -> None:
        """Admit no more requests."""
        self._closed_until = math.inf

    def reopen(self) -> None:
        """Undo the closing."""
        self._closed_until = None

    def pause_until(self, until: float | None) -> None:
        """Make new requests wait until then. None ends the pause."""
        self._paused_until = until


class Block(Use):
    """Counts a `with` block as work. An interrupted block raises `LeaseLost` at its `await`."""

    def __init__(self, activity: Activity, what: str) -> None:
        self._activity: Final = activity
        self._what: Final = what
        self._is_cancelled = False
        self.is_held = False  # by a generator across its `yield`, or by a task's clean-up
        self.scope: Final = activity.own_scope()
        self._task: asyncio.Task[object] | None = None
        with contextlib.suppress(RuntimeError):  # a thread without an event loop
            self._task = asyncio.current_task()
        self.worker: Final = weakref.ref(self._task) if self._task else threading.get_ident()

    @property
    def what(self) -> str:
        """A short description for operators."""
        return self._what

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        return not self.ends_with_stop

    @property
    def ends_with_stop(self) -> bool:
        """Whether it spans a generator's `yield`, or is a task's long use of stored state."""
        if self.scope is not None and self._what == STATE_USE and not self.is_held:
            return self._activity.age_s(self) >= _STATE_USE_S
        return self.is_held

    def __enter__(self) -> None:
        self._activity.begin(self)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        task, self._task = self._task, None
        self._activity.last_worker = self.worker
        if self._what != STATE_USE:
            self._activity.jobs_done += error is None
            self._activity.jobs_failed += isinstance(error, Exception)
        self._activity.end(self)
        is_only_cancellation = task is not None and self._is_cancelled and not task.uncancel()
        if is_only_cancellation and isinstance(error, asyncio.CancelledError):
            raise LeaseLost(f"the shard stopped during this work: {self._what}") from error

    def interrupt(self) -> None:
        """Cancel the block's task. A thread cannot be cancelled."""
        if (task := self._task) is not None and not self._is_cancelled:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                task.get_loop().call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self.scope is None or self.scope.has_returned:
            self.cancel_task()
        elif self._task is not None and not self.scope.is_cancelled:
            # The shard's task gets one cancellation, and passes it on to the tasks that it awaits.
            _log.warning("work_interrupted_by_shard_stop what=%r", self._what)
            self.scope.cancel()

    def cancel_task(self) -> None:
        """Cancel the block's own task, once. Call this on its event loop."""
        if self._task is not None and not self._is_cancelled:
            _log.warning("work_interrupted_by_shard_stop what=%r", self._what)
            self._is_cancelled = True
            self._task.cancel()
