"""Keeps the answers for which a router's socket has no room, in bounded memory.

A link refuses new calls once many answers are unread, but thousands of handlers may have begun by
then. To pause them would keep their locks from other callers. To drop their answers would fail a
caller that is only busy for a moment, and to repeat the calls would run handlers twice. So the
answers that do not fit into memory wait in a temporary file, which has no name.
"""

import contextlib
import tempfile
from collections import deque
from dataclasses import dataclass
from typing import BinaryIO, Final, NamedTuple

_MEMORY_BYTES_MAX: Final = 256 << 20  # of all links of one executor
_OWN_BYTES: Final = 1 << 20  # of each link, which it keeps in memory whatever the others have
_FILE_BYTES_MAX: Final = 4 << 30  # of one link


@dataclass(slots=True)
class SharedMemory:
    """What the links of one executor keep in memory."""

    size: int = 0


class _Place(NamedTuple):
    file: BinaryIO
    offset: int
    size: int


class UnreadAnswers:
    """The messages of one link that wait for its socket, in order."""

    def __init__(self, shared: SharedMemory) -> None:
        self.size = 0
        """Their bytes, in memory and in the file."""
        self._shared: Final = shared
        self._messages: Final[deque[bytes | _Place]] = deque()
        self._memory_bytes = 0
        self._file: BinaryIO | None = None
        self._file_bytes = 0

    def add(self, message: bytes) -> None:
        """Keep a message. Raises OSError if there is no room for it."""
        size = len(message)
        is_within_own = self._memory_bytes + size <= _OWN_BYTES
        if is_within_own or self._shared.size + size <= _MEMORY_BYTES_MAX:
            self._messages.append(message)
            self._count_memory(size)
        else:
            self._messages.append(self._write(message))
        self.size += size

    def _write(self, message: bytes) -> _Place:
        if self._file_bytes + len(message) > _FILE_BYTES_MAX:
            raise OSError(f"the temporary file has reached {_FILE_BYTES_MAX >> 20} MiB")
        if self._file is None:
            self._file = tempfile.TemporaryFile()  # noqa: SIM115 - see `_close_file`
        place = _Place(self._file, self._file_bytes, len(message))
        self._file.seek(place.offset)
        self._file.write(message)
        self._file.flush()
        self._file_bytes += place.size
        return place

    def take(self) -> bytes:
        """Remove and return the oldest message. Raises OSError if it cannot be read."""
        kept = self._messages.popleft()
        if isinstance(kept, _Place):
            kept.file.seek(kept.offset)
            message = kept.file.read(kept.size)
            if kept.offset + kept.size == self._file_bytes:
                self._close_file()
        else:
            message = kept
            self._count_memory(-len(message))
        self.size -= len(message)
        return message

    def clear(self) -> None:
        """Discard all messages."""
        self._messages.clear()
        self.size = 0
        self._count_memory(-self._memory_bytes)
        self._close_file()

    def _count_memory(self, size: int) -> None:
        self._memory_bytes += size
        self._shared.size += size

    def _close_file(self) -> None:
        file, self._file, self._file_bytes = self._file, None, 0
        if file is not None:
            with contextlib.suppress(OSError):  # it repeats a write that has failed
                file.close()
