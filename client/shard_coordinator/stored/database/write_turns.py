"""Lets the processes that write to one SQLite file take turns.

SQLite keeps no queue of writers. One that finds the lock taken sleeps ever longer, while the holder
commits again at once. On a slow disk it can be passed over for seconds.

Here, a writer whose first attempt has failed puts a note into a file beside the database, and
renews it before each further attempt. New writes do not begin while that file has a valid note. So
a writer waits only for those that had begun before it noted its wait.

A file lock would be simpler, but worse in three ways. A frozen process would keep it, whereas a
note expires. Each commit would hold it while its thread waits for the GIL. And it would pass from
one worker to the next so quickly that other programs would never find the database free.

The notes only set the order, and SQLite's own lock protects the data. A writer that cannot use the
file therefore goes on without it.
"""

import contextlib
import io
import math
import random
import struct
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

ATTEMPT_S: Final = 0.02  # SQLite's own wait for the lock; enough on a fast disk
_NOTE_S: Final = 3 * ATTEMPT_S  # after this, the note's writer may be frozen or dead
# A note outlasts its wait by this share, which leaves the lock free for programs that write none.
_PAUSE_SHARE: Final = 0.15
_POLL_S: Final = 0.005
_NOTE: Final = struct.Struct("d")  # its expiry by `time.monotonic()`, which processes share
_PLACES: Final = 128  # a note that another writer overwrites is back at the next attempt


class BusyError(Exception):
    """An attempt did nothing, because another connection has the lock."""


def repeat_while_busy[T](
    attempt: Callable[[], T], deadline: float, on_busy: Callable[[], None] = lambda: None
) -> T:
    """Return the result of the first attempt that gets the lock, or raise `BusyError`."""
    while True:
        try:
            return attempt()
        except BusyError:
            if time.monotonic() >= deadline:
                raise
        on_busy()
        time.sleep(_POLL_S)


class WriteTurns:
    """One connection's use of the notes. The file is created when a writer first has to wait."""

    def __init__(self, database: Path) -> None:
        self._database: Final = database
        self._path: Final = Path(f"{database}-turns")
        self._file: io.FileIO | None = None
        self._place: int | None = None  # of this writer's note, while it has one
        self._read_at = -math.inf

    def run[T](self, attempt: Callable[[], T], deadline: float) -> T:
        """Let the waiting writers go first, and then repeat the attempt until it gets the lock."""
        while time.monotonic() < deadline and self._is_anyone_waiting():
            time.sleep(_POLL_S)
        began_at = time.monotonic()
        try:
            return repeat_while_busy(attempt, deadline, self._note_wait)
        finally:
            if self._place is not None:
                now = time.monotonic()
                pause_s = min(_PAUSE_SHARE * (now - began_at), _NOTE_S)
                self._write_note(self._place, until=now + pause_s)
                self._place = None

    def _is_anyone_waiting(self) -> bool:
        now = time.monotonic()
        if now < self._read_at + _POLL_S:  # most writes on a fast disk need no system call
            return False
        try:
            notes = self._seek(0).read(_PLACES * _NOTE.size)
        except OSError:
            notes = b""
        whole = notes[: len(notes) - len(notes) % _NOTE.size]
        latest = time.monotonic() + _NOTE_S  # a later note is from before a reboot
        if any(now < until <= latest for (until,) in _NOTE.iter_unpack(whole)):
            return True
        self._read_at = now
        return False

    def _note_wait(self) -> None:
        if self._file is None:
            self._create()
        if self._place is None:
            self._place = random.randrange(_PLACES)
        self._write_note(self._place, until=time.monotonic() + _NOTE_S)

    def _write_note(self, place: int, until: float) -> None:
        with contextlib.suppress(OSError):
            self._seek(place * _NOTE.size).write(_NOTE.pack(until))

    def _create(self) -> None:
        """Give the file the database's permissions, because several users may share that."""
        with contextlib.suppress(OSError):
            self._file = io.FileIO(self._path, "x+")
            self._path.chmod(self._database.stat().st_mode & 0o666)

    def _seek(self, offset: int) -> io.FileIO:
        if self._file is None:
            self._file = io.FileIO(self._path, "r+")
        self._file.seek(offset)
        return self._file

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
