"""Measures how much of this process's time each shard uses.

The kernel gives the process's total. `measure` and `call` give each shard's own thread CPU. The
remainder (the event loop, socket reads, unmeasured code) is split among `busy` sections by how long
they were open. If there were none, it is split among the measured shards in proportion to their
CPU. Before that, a web worker splits the CPU of unknown threads by response time. The shares
therefore add up to the process's total.

An event loop that is blocked or throttled is busy for longer than it uses the CPU. The reported
loads include that time, for the shards that held the loop.

Every step of a request is timed, because sampling could miss a key with rare heavy requests.
Reading the thread's CPU clock is a system call, so a step of under 1 ms is charged its duration.
"""

import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Final

from shard_coordinator._support.contexts import is_measured
from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.loop_time import with_lost_time
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator._support.user_code.run_context import begin_measuring
from shard_coordinator._support.user_code.thread_cpu import Measured, ShardName, ThreadCpu
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.unknown_threads import UnknownThreads

# Limit on cached `Busy` objects, and on the shards tracked between two reports.
HANDLES_MAX: Final = 100_000


@dataclass(frozen=True, slots=True)
class Window:
    """The process's CPU seconds in one measurement window, split by shard."""

    cpu_s: float
    wall_s: float
    shares: dict[ShardName, float] = field(default_factory=dict)
    """CPU seconds by namespace and shard key; together with `unattributed_s` they add up to
    `cpu_s`."""
    unattributed_s: float = 0.0
    """CPU seconds charged to no shard: all of `cpu_s` if nothing was measured and no section was
    open in the window."""


class Busy:
    """A reentrant context manager that tracks the wall time spent working on one shard."""

    __slots__ = ("_at", "_busy", "_clock", "_name", "_open", "_recorder", "_wall_s")

    _is_response_time = False  # the middleware's sections get only the CPU of unknown threads

    def __init__(self, recorder: LoadRecorder, name: ShardName) -> None:
        self._name: Final = name
        self._recorder: Final = recorder
        self._clock: Final = recorder._clock  # noqa: SLF001 - part of the recorder
        self._busy: Final = recorder._busy  # noqa: SLF001
        self._open = 0
        self._at = 0.0
        self._wall_s = 0.0

    def __enter__(self) -> None:
        with self._recorder._lock:  # noqa: SLF001
            now = self._clock()
            if self._open:
                self._wall_s += self._open * (now - self._at)
            else:
                self._busy[self] = None
            self._at = now
            self._open += 1

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        with self._recorder._lock:  # noqa: SLF001
            now = self._clock()
            self._wall_s += self._open * (now - self._at)
            self._at = now
            self._open -= 1

    def _take_wall_time(self, now: float) -> tuple[float, bool]:
        """Return and reset the wall time, and whether a section is open. Requires the lock."""
        self._wall_s += self._open * (now - self._at)
        self._at = now
        wall_s, self._wall_s = self._wall_s, 0.0
        return wall_s, self._open > 0


class LoadRecorder:
    """Measures the CPU and event loop time of each shard. Thread-safe; use one per process.

        recorder = LoadRecorder()
        await recorder.measure(shard, handle(request))
        recorder.call(shard, compress, data)

    With `Executor(..., recorder=recorder)`, loads are in cores, so give any `capacity` in cores
    too. Identify a shard by its handle, or by its key if the process has one namespace. Shares add
    up to the process's total even when work overlaps.

    Of nested measurements, only the innermost is charged. Threads are charged CPU time without
    their waits, and on macOS and Windows only when a `call` returns. `busy` counts waiting too.
    Call anyio's function as `anyio.to_thread.run_sync`, because one that was imported by name is
    not traced. Protocol callbacks and the batched saves of a `Stored` are split among the shards.

    If untraced calls in threads use much of a web worker's CPU, it splits that part by response
    time, so keys whose requests wait look too heavy.
    """

    def __init__(
        self,
        *,
        clock: Callable[[], float] = time.perf_counter,
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        self._clock: Final = clock
        self._cpu_clock: Final = cpu_clock
        self._lock = threading.Lock()
        self._handles: dict[ShardName, Busy] = {}  # those used in this window or the last
        self._busy: dict[Busy, None] = {}  # sections used in this window
        self._threads: Final = ThreadCpu(HANDLES_MAX)
        self._unknown_threads: Final = UnknownThreads()
        self._loop_cores = 1.0  # the load of an event loop that is always busy
        self._loop_busy_s = 0.0
        self._began_at = clock()
        self._cpu_s = cpu_clock()
        self._unreported: dict[str, dict[str, float]] = {}
        register_after_fork(self, LoadRecorder._after_fork)

    def measure[T](
        self, shard: Shard | Key, work: Coroutine[Any, Any, T]
    ) -> Coroutine[Any, Any, T]:
        """Wrap a coroutine to charge its time to the shard. Await the result or run it as a task.

        Waiting at an `await` is not charged. Child tasks are, unless they get a new context. So is
        the CPU time of `asyncio.to_thread`, `run_in_executor` and `anyio.to_thread.run_sync` calls.
        Use `call` in other threads.
        """
        _require_coroutine(work)
        return Measured(work, self._threads.step_for(_name_of(shard, ""), begin_measuring))

    def measurer[T](
        self, shard: Shard | Key
    ) -> Callable[[Coroutine[Any, Any, T]], Coroutine[Any, Any, T]]:
        """Return a faster `measure` for one shard."""
        step = self._threads.step_for(_name_of(shard, ""), begin_measuring)

        def measure(work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
            is_measured.set(True)  # `step` does that only for the first coroutine
            return Measured(work, step)

        return measure

    def call[**P, T](
        self, shard: Shard | Key, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a plain function in this thread, with its CPU charged to the shard.

        On Linux it is charged while it runs, on macOS and Windows when it returns.
        """
        if is_async(function):
            raise TypeError(f"{function!r} is async: use `await recorder.measure(shard, f(...))`")
        return self._threads.call(_name_of(shard, ""), lambda: function(*args, **kwargs))

    def busy(self, shard: Shard | Key, namespace: str = "") -> Busy:
        """Return a context manager that marks a section of work for a shard.

        `namespace` is needed only with a key, in a process with several namespaces. Sections are
        weighted by wall time, so waiting counts like computing: prefer `measure` and `call`.
        """
        name = (namespace, shard) if type(shard) is str else _name_of(shard, namespace)
        return self._handles.get(name) or self._create_handle(name)

    def _after_fork(self) -> None:
        self._lock = threading.Lock()  # a thread of the parent may have held the old lock

    def _create_handle(self, name: ShardName) -> Busy:
        if len(self._handles) >= HANDLES_MAX:
            self._handles.clear()  # open sections hold their own handle
            with self._lock:
                self._accumulate()  # bounds `_busy` even if `take` is never called
        handle = self._handles[name] = Busy(self, name)
        return handle

    def window(self) -> Window:
        """Return the current measurement window and start a new one."""
        with self._lock:
            self._threads.loop_time().take()
            return self._close_window()

    def take(self, namespace: str) -> dict[str, float]:
        """Return and reset the seconds charged to a namespace's shards, by key.

        The result includes shards that were recorded without a namespace, and the time for which
        they blocked this thread's event loop.
        """
        with self._lock:
            self._accumulate()
            taken = self._unreported.pop(namespace, {})
            for key, cpu_s in self._unreported.pop("", {}).items():
                taken[key] = taken.get(key, 0.0) + cpu_s
            return taken

    def _accumulate(self) -> None:
        busy_s, held = self._threads.loop_time().take()
        self._loop_busy_s += busy_s
        shares = with_lost_time(self._close_window().shares, held, busy_s * self._loop_cores)
        for (namespace, key), cpu_s in shares.items():
            unreported = self._unreported.setdefault(namespace, {})
            if key in unreported or len(unreported) < HANDLES_MAX:  # bounded even if never taken
                unreported[key] = unreported.get(key, 0.0) + cpu_s

    def _close_window(self) -> Window:
        now, cpu_s = self._clock(), self._cpu_clock()
        window_cpu_s = max(0.0, cpu_s - self._cpu_s)
        window_s = max(0.0, now - self._began_at)
        self._began_at, self._cpu_s = now, cpu_s
        sections, responses = self._take_wall_times(now)
        weights, unknown_s = self._threads.take(), self._unknown_threads.take()
        remainder_s = max(0.0, window_cpu_s - sum(weights.values()))
        walls = sections or responses
        if not sections:
            remainder_s = min(remainder_s, unknown_s)
        open_s = sum(walls.values())
        for name, wall_s in walls.items():
            part_s = remainder_s * (wall_s / open_s) if open_s > 0.0 else 0.0
            weights[name] = weights.get(name, 0.0) + part_s
        total_s = sum(weights.values())
        if total_s <= 0.0:
            return Window(window_cpu_s, window_s, weights, window_cpu_s)
        shares = {name: window_cpu_s * (used_s / total_s) for name, used_s in weights.items()}
        return Window(window_cpu_s, window_s, shares)

    def _take_wall_times(self, now: float) -> tuple[dict[ShardName, float], dict[ShardName, float]]:
        """Return and reset how long `busy` sections were open, and how long responses took."""
        sections: dict[ShardName, float] = {}
        responses: dict[ShardName, float] = {}
        handles = {}
        for handle in list(self._busy):
            name, (wall_s, is_open) = handle._name, handle._take_wall_time(now)  # noqa: SLF001
            if not is_open:
                del self._busy[handle]
            if handle._is_response_time:  # noqa: SLF001
                responses[name] = responses.get(name, 0.0) + wall_s
            else:
                sections[name], handles[name] = sections.get(name, 0.0) + wall_s, handle
        self._handles = handles
        return sections, responses


def _require_coroutine(work: object) -> None:
    if not isinstance(work, Coroutine):
        raise TypeError(
            f"measure() takes a coroutine such as `handle(request)`, not {work!r};"
            " for a plain function use `recorder.call(shard, function, ...)`"
        )


def _name_of(shard: Shard | Key, namespace: str) -> ShardName:
    if hasattr(shard, "namespace") and hasattr(shard, "key"):  # a handle or a stand-in for one
        return shard.namespace, shard.key
    return namespace, key_text(shard)
