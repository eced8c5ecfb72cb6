"""Receives exit signals, keeps them from cutting an exit short, and resets them in forked children.

Handlers belong to the process, so all of its executors share the state in this module.
"""

import asyncio
import contextlib
import functools
import inspect
import math
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any, Final

EXIT_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# A wrapper such as `uv run` forwards a signal that its child has also received.
DUPLICATE_S: Final = 1.0
# The longest time for which a library's handler replaces the kit's. Each check wakes the process,
# so they become rare once the shard's code has run for a while and no such library has appeared.
_KEEP_S: Final = 0.05
_KEEP_LATER_S: Final = 1.0
_START_UP_S: Final = 10.0

_Listener = Callable[[signal.Signals], object]


class _Handlers:
    """The kit's handlers. They are installed while there is a listener or a holder."""

    def __init__(self) -> None:
        self.previous: Final[dict[int, Any]] = {}
        self.listeners: Final[dict[_Listener, Sequence[int]]] = {}
        self.holders: Final = weakref.WeakSet[object]()  # the executors that are about to exit
        self.delayed: Final[set[int]] = set()
        self.exit_requested_at = -math.inf
        self.of_libraries: Final[dict[int, Any]] = {}  # the handlers that had replaced the kit's
        self.reinstall_at = -math.inf

    def reinstall(self) -> None:
        self.reinstall_at = -math.inf
        for number in EXIT_SIGNALS:
            is_awaited = any(number in numbers for numbers in self.listeners.values())
            if is_awaited and signal.getsignal(number) != self.handle:
                self.of_libraries[number] = signal.signal(number, self.handle)

    def install(self, number: int) -> None:
        if signal.getsignal(number) != self.handle:
            previous = signal.signal(number, self.handle)
            # None means a handler installed outside Python, which cannot be restored.
            self.previous[number] = signal.SIG_DFL if previous is None else previous

    def handle(self, number: int, frame: FrameType | None) -> None:
        listeners = [
            notify for notify, numbers in list(self.listeners.items()) if number in numbers
        ]
        is_duplicate = time.monotonic() < self.exit_requested_at + DUPLICATE_S
        if listeners:
            for notify in listeners:
                notify(signal.Signals(number))
            handler = self.of_libraries.pop(number, None)  # only once, because it may call this one
            if callable(handler) and handler is not signal.default_int_handler:
                handler(number, frame)
        elif self.holders and (number != signal.SIGINT or is_duplicate):
            self.delayed.add(number)
        else:
            self._pass_on(number, frame)

    def interrupt(self) -> None:
        """Act on a Ctrl-C without the event loop, which asyncio's own handler would need."""
        if _belongs_to_event_loop(self.previous[signal.SIGINT]):
            raise KeyboardInterrupt
        self._pass_on(signal.SIGINT, None)

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
        previous = self.previous[number]
        if callable(previous):
            previous(number, frame)
        elif previous is signal.SIG_DFL:
            signal.signal(number, previous)
            signal.raise_signal(number)

    def restore_if_unused(self) -> None:
        """Restore the previous handlers, and raise a delayed signal that nobody has acted on."""
        if self.listeners or self.holders:
            return
        unanswered = list(self.delayed) if self.exit_requested_at == -math.inf else []
        self.delayed.clear()
        self.exit_requested_at = -math.inf
        if _is_main_thread():  # otherwise `handle` stays, and passes everything on
            self.restore()
        for number in unanswered:
            signal.raise_signal(number)

    def restore(self) -> None:
        self.of_libraries.clear()
        for number, previous in self.previous.items():
            if signal.getsignal(number) == self.handle:
                signal.signal(number, previous)


_handlers: Final = _Handlers()


@contextlib.contextmanager
def listening(
    signals: Sequence[signal.Signals], notify: _Listener, holder: object | None
) -> Iterator[None]:
    """Call `notify` from a signal handler during the block. Main thread only.

    After an exit signal, further ones are ignored until `release(holder)`, except for a later
    Ctrl-C. With the default signals, SIGHUP counts too if it would end the process.
    """
    exits = list(EXIT_SIGNALS)
    hangup = getattr(signal, "SIGHUP", None)
    if signals is EXIT_SIGNALS and hangup and _own_handler(hangup) is signal.SIG_DFL:
        signals = exits = [*exits, hangup]

    first_exit_at = math.inf

    def receive(number: signal.Signals) -> None:
        nonlocal first_exit_at
        if number == signal.SIGINT and time.monotonic() > first_exit_at + DUPLICATE_S:
            _handlers.interrupt()  # the block would have ended if its event loop could run
        if number in exits:
            first_exit_at = min(first_exit_at, time.monotonic())
        if number in exits and holder is not None:
            _handlers.holders.add(holder)
            _handlers.exit_requested_at = time.monotonic()
        notify(number)

    _handlers.listeners[receive] = signals
    try:
        for number in signals:
            _handlers.install(number)
            if number in _handlers.delayed:  # it came between two calls
                _handlers.delayed.remove(number)
                receive(number)
        yield
    finally:
        del _handlers.listeners[receive]
        _handlers.restore_if_unused()


async def wait_for_signal(
    signals: Sequence[signal.Signals], holder: object | None
) -> signal.Signals:
    """Wait for one of the signals and return it. See `listening` for `holder`."""
    loop = asyncio.get_running_loop()
    received: asyncio.Future[signal.Signals] = loop.create_future()

    def receive(signum: signal.Signals) -> None:
        if not received.done():
            received.set_result(signum)

    def notify(signum: signal.Signals) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(receive, signum)

    if not _is_main_thread():
        raise RuntimeError("run_until_signalled() works only in the main thread")
    with contextlib.suppress(NotImplementedError):  # on Windows
        for signum in signals:
            loop.remove_signal_handler(signum)  # the loop would call it as well
    with listening(signals, notify, holder):
        return await received


def keep_handlers(run_age_s: float) -> None:
    """Undo shortly what a shard's code, which is about to run, does to the kit's handlers.

    A library such as aiogram installs its own, and the executor would then never leave. Its handler
    is still called.
    """
    if not _handlers.listeners:
        return
    is_likely = run_age_s < _START_UP_S or _handlers.of_libraries
    now, delay_s = time.monotonic(), _KEEP_S if is_likely else _KEEP_LATER_S
    is_scheduled = now < _handlers.reinstall_at <= now + delay_s
    if not is_scheduled and _is_main_thread():
        _handlers.reinstall_at = now + delay_s
        asyncio.get_running_loop().call_later(delay_s, _handlers.reinstall)


def hold(holder: object) -> None:
    """Delay a SIGTERM that would end the process, until `release(holder)`."""
    if _is_main_thread() and _own_handler(signal.SIGTERM) is signal.SIG_DFL:
        _handlers.holders.add(holder)
        _handlers.install(signal.SIGTERM)


def release(holder: object) -> None:
    """End the effects of `hold` and `listening`."""
    if holder in _handlers.holders:
        _handlers.holders.remove(holder)
        _handlers.restore_if_unused()


def has_handler_that_may_exit() -> bool:
    """Whether a signal that asks for an exit has a handler which may call `sys.exit()`.

    Those of Python, an event loop, uvicorn and the kit never do.
    """
    names = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
    numbers = [getattr(signal, name) for name in names if hasattr(signal, name)]
    return any(map(_may_exit, (*map(_own_handler, numbers), *_handlers.of_libraries.values())))


def _may_exit(handler: Any) -> bool:
    handler = inspect.unwrap(handler)  # the middleware wraps the server's handler, or the default
    return (
        callable(handler)
        and handler is not signal.default_int_handler
        and not _belongs_to_event_loop(handler)
        and not (getattr(handler, "__module__", None) or "").startswith("uvicorn.")
    )


def _own_handler(number: int) -> object:
    """Return the program's handler, which is hidden while the kit's is installed."""
    current = signal.getsignal(number)
    return _handlers.previous[number] if current == _handlers.handle else current


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


# Forked children

_child_handlers: Final = weakref.WeakKeyDictionary[object, Mapping[int, Any]]()
_masks: Final[dict[int, Iterable[int]]] = {}  # by thread, while it forks


def reset_in_children(owner: object, handlers: Mapping[int, Any] | None = None) -> None:
    """Let signals act in forked children as in a plain program, while `owner` exists.

    Children lose the handlers of the kit and of event loops, and get `handlers`. Otherwise a child
    would ignore `terminate()`, and its parent would receive the signal through the loop's socket.
    """
    _child_handlers[owner] = handlers or {}


def _before_fork() -> None:
    # A signal that reaches the child before its handlers are reset would be lost.
    if _child_handlers:
        _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, EXIT_SIGNALS)


def _unblock() -> None:
    if (mask := _masks.pop(threading.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_child() -> None:
    try:
        if _child_handlers:
            _reset_handlers()
    finally:
        _unblock()


def _reset_handlers() -> None:
    _handlers.restore()
    for state in (_handlers.listeners, _handlers.holders, _handlers.delayed):
        state.clear()
    _handlers.exit_requested_at = -math.inf
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if _belongs_to_event_loop(signal.getsignal(number)):
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    for handlers in list(_child_handlers.values()):
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
    _child_handlers.clear()  # the child's own children are its own business


def _belongs_to_event_loop(handler: object) -> bool:
    if isinstance(handler, functools.partial):
        handler = handler.func
    is_method_of_loop = isinstance(getattr(handler, "__self__", None), asyncio.AbstractEventLoop)
    return is_method_of_loop or (getattr(handler, "__module__", None) or "").startswith("asyncio.")


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_reset_child)
