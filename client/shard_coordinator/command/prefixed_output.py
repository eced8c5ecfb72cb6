"""Copies a command's output to this process's own, with a prefix before each line.

Threads do the copying. A slow reader then delays the command, as it would without a prefix, but
never the executor.
"""

import asyncio
import contextlib
import os
import select
import threading
from collections.abc import AsyncIterator
from typing import Final

STDOUT: Final = 1
STDERR: Final = 2
_LINE_BYTES_MAX: Final = 1 << 20  # a longer line is split
_FLUSH_TIMEOUT_S: Final = 1.0  # how long an ended command's last lines delay a move or restart
_WRITE_TIMEOUT_S: Final = 30.0  # then they are dropped, or each restart would leave a thread
_locks: Final = {STDOUT: threading.Lock(), STDERR: threading.Lock()}


@contextlib.asynccontextmanager
async def prefixed(target: int, prefix: str) -> AsyncIterator[int]:
    """Yield a file descriptor whose lines go to `target`, which is `STDOUT` or `STDERR`."""
    loop, is_copied, has_ended = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    reader, writer = os.pipe()

    def copy() -> None:
        with contextlib.suppress(OSError):  # the command then gets SIGPIPE, as without a prefix
            _copy_lines(reader, target, prefix.encode(), has_ended)
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(is_copied.set)

    try:
        threading.Thread(target=copy, name="shard-output", daemon=True).start()
        yield writer
    finally:
        os.close(writer)
        has_ended.set()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(is_copied.wait(), _FLUSH_TIMEOUT_S)


def _copy_lines(reader: int, target: int, prefix: bytes, has_ended: threading.Event) -> None:
    lock = _locks[target]
    with os.fdopen(reader, "rb") as source:
        while line := source.readline(_LINE_BYTES_MAX):
            while not lock.acquire(timeout=_WRITE_TIMEOUT_S):
                if has_ended.is_set():
                    return
            try:
                _write_all(target, prefix + line.removesuffix(b"\n") + b"\n")
            finally:
                lock.release()


def _write_all(target: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(target, data) :]
        except BlockingIOError:  # another process has made the shared file non-blocking
            select.select([], [target], [])
