"""Answers questions about threads correctly, also under gevent.

gevent's threads share one native thread, so asyncio takes each of them for that of the loop.
"""

import asyncio
import inspect
import threading
import time
from typing import Final
from weakref import WeakKeyDictionary

_threads: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[int, int]]] = WeakKeyDictionary()


def record_loop_thread() -> None:
    """Remember that the caller's thread runs the present loop."""
    _threads[asyncio.get_running_loop()] = threading.get_ident(), threading.get_native_id()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller, if any."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return None
    thread, native_thread = _threads.get(loop, (None, None))
    if thread in (None, threading.get_ident()):
        return loop
    has_moved = native_thread != threading.get_native_id()  # another native thread runs it now
    return loop if has_moved else None


def has_thread_clocks() -> bool:
    """Whether `pthread_getcpuclockid` takes a thread's ident. One of gevent's could crash it."""
    return hasattr(time, "pthread_getcpuclockid") and inspect.isbuiltin(threading.get_ident)
