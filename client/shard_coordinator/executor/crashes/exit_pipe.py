"""A named pipe that wakes other processes when its owner exits, also across containers.

It proves nothing. It only tells them when to check the owner's lock. A process descriptor would not
work across containers, and each user has only a few inotify instances.
"""

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Final


class ExitPipe:
    """The owner's end, to which nothing is ever written."""

    def __init__(self, path: Path) -> None:
        self._path: Final = path
        self._file: int | None = None

    def keep_open(self) -> None:
        """Open the pipe, again if it was deleted. After an error, the others poll instead."""
        with contextlib.suppress(OSError):
            if self._file is None or not self._path.exists():
                self.close()
                self._path.unlink(missing_ok=True)
                os.mkfifo(self._path, 0o600)
                self._file = _open(self._path, os.O_RDWR)

    def close(self) -> None:
        """Wake the processes that wait."""
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                os.close(file)


async def wait_for_close(path: Path, timeout_s: float) -> bool:
    """Wait until the owner closes its pipe, at most so long. Return False if it is not open."""
    loop, has_ended = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.ExitStack() as stack:
        try:
            file = _open(path, os.O_RDONLY)
            stack.callback(os.close, file)
            if not _has_writer(file):
                return False
            loop.add_reader(file, has_ended.set)
        except OSError:
            return False
        stack.callback(loop.remove_reader, file)
        stack.callback(loop.call_later(timeout_s, has_ended.set).cancel)
        await has_ended.wait()
    return True


def _open(path: Path, mode: int) -> int:
    return os.open(path, mode | os.O_NONBLOCK | os.O_NOFOLLOW)


def _has_writer(file: int) -> bool:
    try:
        os.read(file, 1)
    except BlockingIOError:
        return True
    return False
