"""Notices that the server was asked to exit.

The lifespan reports that only after all responses have ended, which an event stream never does.
"""

import contextlib
import functools
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType


@contextlib.contextmanager
def observing(number: signal.Signals, notify: Callable[[], None]) -> Iterator[None]:
    """Call `notify` before the server's own handler of a signal, if it has one in this thread."""
    original = signal.getsignal(number)
    if not callable(original) or threading.current_thread() is not threading.main_thread():
        yield
        return

    @functools.wraps(original, assigned=("__self__",))  # libraries find the server through it
    def handle(received: int, frame: FrameType | None) -> None:
        notify()
        original(received, frame)

    signal.signal(number, handle)
    try:
        yield
    finally:
        if signal.getsignal(number) is handle:
            signal.signal(number, original)
