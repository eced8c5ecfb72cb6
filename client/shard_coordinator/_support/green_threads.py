"""Answers questions about threads correctly, also under gevent.

gevent's threads share one native thread, so asyncio takes each of them for that of the loop.
"""

import asyncio
import threading
import time
import weakref
from types import BuiltinFunctionType
from typing import Final

# By the loop's `id`. Each request looks it up, and a `WeakKeyDictionary` takes five times as long.
_threads: Final[dict[int, tuple[int, int]]] = {}


def record_loop_thread() -> None:
    """Remember that the caller's thread runs the present loop."""
    loop = asyncio.get_running_loop()
    if id(loop) not in _threads:
        weakref.finalize(loop, _threads.pop, id(loop), None).atexit = False
    _threads[id(loop)] = threading.get_ident(), threading.get_native_id()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller, if any."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return None
    if type(threading.get_ident) is BuiltinFunctionType:  # gevent has not replaced it
        return loop
    known = _threads.get(id(loop))
    if known is None or known[0] == threading.get_ident():
        return loop
    has_moved = known[1] != threading.get_native_id()  # another native thread runs it now
    return loop if has_moved else None


def has_thread_clocks() -> bool:
    """Whether `pthread_getcpuclockid` takes a thread's ident. One of gevent's could crash it."""
    return (
        hasattr(time, "pthread_getcpuclockid") and type(threading.get_ident) is BuiltinFunctionType
    )
