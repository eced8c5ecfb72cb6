"""Notices the signals that ask a worker to exit, and delays those that would end it too early.

If workers of another machine can take the shards, uvicorn gets SIGTERM only after the handoff, or
after 3 s, and accepts requests until then. While a WebSocket has queued messages, SIGTERM is held
for up to 8 s.
"""

import asyncio
import contextlib
import enum
import functools
import os
import signal
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.signals import DUPLICATE_S

_is_in_shard: Final = ContextVar("is_in_shard", default=False)
_TREATMENT: Final = "exit_signal_treatment"  # a wrapper's attribute, for a second middleware


class _Treatment(enum.Enum):
    """When a wrapper gives its signal to the handler that it wraps."""

    DELAYED = enum.auto()  # at `release`
    HELD = enum.auto()  # at `stop_server`
    IMMEDIATE = enum.auto()


class ExitSignals:
    """Calls `notify` on the event loop at SIGTERM and SIGINT, in addition to the server's handlers.

    A *held* SIGTERM reaches the server at `stop_server`. A *delayed* signal reaches it at
    `release`.

    A server with a lifespan waits for the shards to stop, so it gets SIGINT at once, and its
    SIGTERM is only held. Any other server would exit before they have stopped, so both signals are
    delayed. So is a signal for which the server has no handler.

    A later Ctrl-C is not delayed. SIGHUP, which a closing terminal sends, is delayed if it would
    end the process, and is otherwise left alone.
    """

    def __init__(self, notify: Callable[[], None], *, has_lifespan: bool) -> None:
        self._notify: Final = notify
        self._loop: Final = asyncio.get_running_loop()
        self._pid: Final = os.getpid()
        self._handlers: Final[dict[int, tuple[Any, Any]]] = {}  # the original, and its wrapper
        self._delayed: Final[set[int]] = set()
        self._is_released = False
        self._first_at: float | None = None  # when the first signal came
        self._may_hold = True
        self.is_holding = False
        """Whether a SIGTERM is waiting for `stop_server`, so that the server still accepts."""
        if threading.current_thread() is threading.main_thread():
            if os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
                _make_quick_exits_orderly(self._loop)
            for number in (signal.SIGTERM, signal.SIGINT):
                self._wrap(number, has_lifespan=has_lifespan)
            on_hangup = signal.getsignal(signal.SIGHUP)
            if on_hangup is signal.SIG_DFL or _treatment_of(on_hangup) is _Treatment.DELAYED:
                self._wrap(signal.SIGHUP, has_lifespan=has_lifespan)
            register_after_fork(self, ExitSignals._reset_in_child)

    def stop_server(self) -> None:
        """Pass on the SIGTERM of a server with a lifespan, and hold no further one."""
        self._may_hold = False
        if self.is_holding:
            self.is_holding = False
            self._pass_on(signal.SIGTERM, None)

    def release(self) -> None:
        """Let the delayed signals take effect, and delay no more."""
        self.stop_server()
        self._is_released = True
        while self._delayed:
            self._pass_on(self._delayed.pop(), None)

    def close(self) -> None:
        """Restore the server's handlers, and release."""
        for number, (original, wrapper) in self._handlers.items():
            if signal.getsignal(number) is wrapper:
                signal.signal(number, original)
        self.release()

    def _wrap(self, number: int, *, has_lifespan: bool) -> None:
        original: Any = signal.getsignal(number)
        if original in (None, signal.SIG_IGN):
            return
        treatment = _choose_treatment(number, original, has_lifespan=has_lifespan)

        # Libraries find the server through `__self__`.
        @functools.wraps(original, assigned=("__self__", "__module__"), updated=())
        def handle(_number: int, frame: FrameType | None) -> None:
            if os.getpid() != self._pid:
                self._handle_in_child(number, frame)
            elif not self._is_duplicate(number):
                self._handle(number, frame, treatment)

        setattr(handle, _TREATMENT, treatment)
        self._handlers[number] = original, handle
        signal.signal(number, handle)

    def _is_duplicate(self, number: int) -> bool:
        """Whether a wrapper has repeated a Ctrl-C, at which uvicorn would skip the saves."""
        now = time.monotonic()
        if self._first_at is None:
            self._first_at = now
            return False
        return number == signal.SIGINT and now < self._first_at + DUPLICATE_S

    def _handle(self, number: int, frame: FrameType | None, treatment: _Treatment) -> None:
        if self._is_released:
            self._pass_on(number, frame)
            return
        with contextlib.suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._notify)
        is_forced = number == signal.SIGINT and number in self._delayed
        can_wait = self._loop.is_running() and not is_forced
        if can_wait and treatment is _Treatment.DELAYED:
            self._delayed.add(number)
        elif can_wait and treatment is _Treatment.HELD and self._may_hold:
            self.is_holding = True
        else:
            self._pass_on(number, frame)

    def _reset_in_child(self) -> None:
        """Give a shard's child the default action for SIGTERM.

        A Python handler is not enough. A child that a thread has forked runs it only when the
        signal interrupts a system call.
        """
        if _is_in_shard.get() and _treatment_of(signal.getsignal(signal.SIGTERM)) is not None:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle_in_child(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM and _is_in_shard.get():  # it came before `_reset_in_child`
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        else:
            self._pass_on(number, frame)

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
        original, _ = self._handlers[number]
        if callable(original):
            original(number, frame)
        else:
            signal.signal(number, original)
            signal.raise_signal(number)


def _treatment_of(handler: object) -> _Treatment | None:
    """Return None unless the handler is the wrapper of another middleware."""
    return getattr(handler, _TREATMENT, None)


def _choose_treatment(number: int, original: object, *, has_lifespan: bool) -> _Treatment:
    inner = _treatment_of(original)
    if not has_lifespan or not callable(original) or inner is _Treatment.DELAYED:
        return _Treatment.DELAYED
    # Of several middlewares, only the first holds the signal, so that all leave at once.
    if number == signal.SIGTERM and inner is None:
        return _Treatment.HELD
    return _Treatment.IMMEDIATE


def let_children_be_terminated() -> None:
    """Make SIGTERM end the children that the current task forks, and those of its new tasks.

    They would inherit the server's handler, and keep working on a shard that has moved. Other
    children keep that handler, as they would without the middleware.
    """
    _is_in_shard.set(True)


def _make_quick_exits_orderly(loop: asyncio.AbstractEventLoop) -> None:
    """Treat Ctrl-C like SIGTERM in a gunicorn worker, which would skip the lifespan's shutdown."""
    for number in (signal.SIGINT, signal.SIGQUIT):
        if loop.remove_signal_handler(number):
            loop.add_signal_handler(number, signal.raise_signal, signal.SIGTERM)


def exits_only_by_signal() -> bool:
    """Whether the server is Daphne, whose every exit `ExitSignals` can delay.

    The others also exit without a signal, or receive it through the event loop.
    """
    module = getattr(signal.getsignal(signal.SIGTERM), "__module__", None) or ""
    return module.startswith("twisted.") and threading.current_thread() is threading.main_thread()
