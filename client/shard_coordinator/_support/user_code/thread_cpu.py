"""Charges CPU and event loop time to the shard whose function or coroutine step is running."""

import contextvars
import functools
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.green_threads import has_thread_clocks
from shard_coordinator._support.loop_time import LoopTime, on_step
from shard_coordinator._support.user_code.stepped import Resume, Stepped

ShardName = tuple[str, str]  # namespace and shard key
Account = tuple["ThreadCpu", ShardName]  # what running code is charged to

_Span = tuple[ShardName, float, "_Thread"]  # with the thread's CPU clock at the start of the work

# Reading a thread's CPU clock is a system call, which would cost more than many steps do.
_SHORT_STEP_S: Final = 0.001
_READ_EVERY_S: Final = 0.02
_POOL_OVERHEAD_S: Final = 0.001  # the most CPU that a pool itself uses between two calls


class _Thread:
    """What one thread is working on, and how much of its CPU has been charged."""

    __slots__ = ("_uncharged_s", "account", "charged_s", "held_s", "is_known", "known_s", "read_at")

    def __init__(self) -> None:
        self.account: Account | None = None  # also for the tasks it creates
        self.charged_s = self.held_s = self.known_s = 0.0
        self.is_known = False  # whether its CPU outside measured calls is known too
        self._uncharged_s, self.read_at = time.thread_time(), time.perf_counter()

    def limit(self, step_s: float, now: float) -> float:
        """Reduce a step's duration to the CPU that was not charged since the last call."""
        uncharged_s = time.thread_time() - self.charged_s
        cpu_s = max(0.0, min(step_s, uncharged_s - self._uncharged_s))
        self._uncharged_s, self.read_at = uncharged_s - cpu_s, now
        return cpu_s


class _Current(threading.local):
    def __init__(self) -> None:
        self.thread = _Thread()


current: Final = _Current()


class _KnownThreads:
    """The total CPU time whose cause the kit knows, as of when it last saw each thread."""

    def __init__(self) -> None:
        self.cpu_s = 0.0

    def add(self, thread: _Thread, cpu_s: float) -> None:
        """Count a thread up to this reading of its CPU clock."""
        self.cpu_s += cpu_s - thread.known_s
        thread.known_s = cpu_s

    def add_current(self) -> None:
        """Count this thread whole, because it is an event loop's or the kit's own."""
        current.thread.is_known = True
        self.add(current.thread, time.thread_time())

    def begin_call(self, thread: _Thread, cpu_s: float) -> None:
        """Leave out the untraced calls that a pool's thread has run since it was last counted."""
        if not thread.is_known:
            thread.known_s = max(thread.known_s, cpu_s - _POOL_OVERHEAD_S)

    def call[T](self, function: Callable[..., T], *args: object) -> T:
        """Run a function that works for no shard, and count its CPU."""
        thread = current.thread
        self.begin_call(thread, time.thread_time())
        try:
            return function(*args)
        finally:
            self.add(thread, time.thread_time())


known_threads: Final = _KnownThreads()


class WorkForNoShard:
    """A block whose calls in thread pools are not the untraced work of any shard.

    The calls of its tasks count too, until it ends. A task that outlives it may serve shards.
    """

    __slots__ = ("is_open",)

    def __enter__(self) -> None:
        self.is_open = True
        _work_for_no_shard.set(self)

    def __exit__(self, *_error: object) -> None:
        self.is_open = False


_work_for_no_shard: Final = contextvars.ContextVar[WorkForNoShard | None](
    "work_for_no_shard", default=None
)


def charged_as_caller[T](function: Callable[..., T]) -> Callable[..., T]:
    """Wrap a function for another thread, to charge it like the running code, if that is traced."""
    if (account := current.thread.account) is not None:
        cpu, name = account
        return functools.partial(cpu.call, name, function)
    if (block := _work_for_no_shard.get()) is not None and block.is_open:
        return functools.partial(known_threads.call, function)
    return function


class Measured[T](Stepped[T]):
    """A coroutine whose steps, and the tasks that they create, are charged to a shard."""


class ThreadCpu:
    """CPU seconds by shard, for at most `names_max` shards between two calls of `take`."""

    def __init__(self, names_max: int) -> None:
        self._names_max: Final = names_max
        self._reset()
        register_after_fork(self, ThreadCpu._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._spans: dict[int, _Span] = {}  # by thread
        self._used: dict[ShardName, float] = {}
        self._with_long_steps: set[ShardName] = set()
        self._local = threading.local()

    def loop_time(self) -> LoopTime:
        """Return the time of this thread's event loop."""
        if (loop := getattr(self._local, "loop", None)) is None:
            loop = self._local.loop = LoopTime()
        return loop

    def call[T](self, name: ShardName, function: Callable[..., T], *args: object) -> T:
        """Run a function and charge its CPU to the shard.

        In nested calls, only the innermost call's shard is charged.
        """
        thread = current.thread
        account, thread.account = thread.account, (self, name)
        outer = self._switch(name)
        try:
            return function(*args)
        finally:
            self._switch(outer)
            thread.account = account

    def step_for(self, name: ShardName, *set_up: Callable[[], object]) -> Callable[..., Any]:
        """Return the step of a shard's `Measured`. Its first call begins with `set_up`."""
        return functools.partial(self._step, name, list(set_up))

    def _step(self, name: ShardName, set_up: list[Any], resume: Resume, value: Any) -> Any:
        """Run a step, and count its duration as CPU time if it is short.

        A long one may have been blocked, so the thread's CPU clock then measures all of the shard's
        steps, until `take`.
        """
        while set_up:
            set_up.pop()()
        thread, loop = current.thread, getattr(self._local, "loop", None) or self.loop_time()
        outer_account, thread.account = thread.account, (self, name)
        outer = None if outer_account is None else self._switch(None)  # pauses a `call`
        charged_s, held_s, began_at = thread.charged_s, thread.held_s, time.perf_counter()
        is_exact = name in self._with_long_steps
        if is_exact or began_at - thread.read_at > _READ_EVERY_S:
            thread.limit(0.0, began_at)
        try:
            return resume(value)
        finally:
            now = time.perf_counter()
            step_s = now - began_at - (thread.charged_s - charged_s)  # without nested work
            held_s = now - began_at - (thread.held_s - held_s)
            thread.held_s += held_s
            if (add := on_step.get()) is not None:
                add(held_s)
            if len(held := loop.held) < self._names_max:
                held[name] = held.get(name, 0.0) + held_s
            if is_exact or step_s > _SHORT_STEP_S:
                if len(self._with_long_steps) < self._names_max:
                    self._with_long_steps.add(name)
                step_s = thread.limit(step_s, now)
            if step_s > 0.0:
                thread.charged_s += step_s
                with self._lock:
                    self._charge(name, step_s)
            if outer_account is None:
                loop.step_cpu_s += thread.charged_s - charged_s
            elif outer is not None:
                self._switch(outer)
            thread.account, value = outer_account, None  # an error would refer to this frame

    def take(self) -> dict[ShardName, float]:
        """Return and reset the CPU used. On Linux this includes functions still running."""
        with self._lock:
            if has_thread_clocks():
                # These threads are alive: each needs the lock to remove its span.
                for ident, (name, since_s, thread) in self._spans.items():
                    now_s = time.clock_gettime(time.pthread_getcpuclockid(ident))
                    self._spans[ident] = name, now_s, thread
                    known_threads.add(thread, now_s)
                    self._charge(name, now_s - since_s)
            used, self._used = self._used, {}
            self._with_long_steps = set()
            return used

    def _switch(self, name: ShardName | None) -> ShardName | None:
        ident, thread = threading.get_ident(), current.thread
        with self._lock:
            now_s, span = time.thread_time(), self._spans.pop(ident, None)
            if name is not None:
                self._spans[ident] = name, now_s, thread
            if span is None:
                known_threads.begin_call(thread, now_s)
                return None
            self._charge(span[0], now_s - span[1])
            thread.charged_s += now_s - span[1]
            known_threads.add(thread, now_s)
            return span[0]

    def _charge(self, name: ShardName, cpu_s: float) -> None:
        if len(used := self._used) < self._names_max or name in used:
            used[name] = used.get(name, 0.0) + cpu_s
