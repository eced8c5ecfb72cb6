"""Writes a program's log from a thread, so that a reader that stops cannot stop the program.

The descriptor stays in blocking mode, because other processes share that mode.
"""

import logging
import os
import select
import sys
import threading
from collections import deque
from typing import Final, TextIO

QUEUED_BYTES_MAX: Final = 4 << 20
"""About 30,000 lines: enough for the start of 10,000 shards, or for a log collector's restart."""
FLUSH_S: Final = 1.0
"""How long an exiting program waits for the reader."""
_WRITE_BYTES_MAX: Final = 4096
"""On Linux, a write of this size to a pipe is not mixed with those of other processes."""


class LineWriter:
    """A bounded queue of lines for one stream."""

    def __init__(self, stream: TextIO) -> None:
        self.stream: Final = stream
        self.dropped = 0
        """Lines that did not fit in the queue, or whose write failed."""
        self._lines: deque[bytes] = deque()
        self._unwritten_bytes = 0
        self._changed = threading.Condition()
        self._descriptor = _descriptor_of(stream)
        if self._descriptor is not None:
            threading.Thread(
                target=self._run, args=(self._descriptor,), name="log writer", daemon=True
            ).start()

    def write(self, line: str) -> bool:
        """Queue a line, which includes its line break. Return False if it was dropped."""
        if self._descriptor is None:  # a stream in memory has no reader to wait for
            self.stream.write(line)
            return True
        data = line.encode(self.stream.encoding, "backslashreplace")
        with self._changed:
            if self._unwritten_bytes >= QUEUED_BYTES_MAX:
                self.dropped += 1
                return False
            self._lines.append(data)
            self._unwritten_bytes += len(data)
            self._changed.notify_all()
        return True

    def flush(self) -> None:
        """Wait until the queue is written, for at most `FLUSH_S`."""
        with self._changed:
            self._changed.wait_for(lambda: not self._unwritten_bytes, FLUSH_S)

    def _run(self, descriptor: int) -> None:
        while True:
            lines = self._take_lines()
            data = b"".join(lines)
            is_written = _write_all(descriptor, data)
            with self._changed:
                if not is_written:
                    self.dropped += len(lines)
                self._unwritten_bytes -= len(data)
                self._changed.notify_all()

    def _take_lines(self) -> list[bytes]:
        """Wait for a line, and return as many as fit in one write."""
        with self._changed:
            self._changed.wait_for(lambda: self._lines)
            lines = [self._lines.popleft()]
            size = len(lines[0])
            while self._lines and size + len(self._lines[0]) <= _WRITE_BYTES_MAX:
                lines.append(self._lines.popleft())
                size += len(lines[-1])
        return lines


def _descriptor_of(stream: TextIO) -> int | None:
    try:
        return stream.fileno()
    except AttributeError, OSError, ValueError:  # `sys.stderr` is None if it was closed
        return None


def _write_all(descriptor: int, data: bytes) -> bool:
    # This bypasses the stream, whose lock Python needs in order to exit.
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another process has made the descriptor non-blocking
            select.select([], [descriptor], [])
        except OSError:
            return False
    return True


class NonBlockingHandler(logging.Handler):
    """Logs to stderr. After a gap, it logs `log_lines_dropped` with the total so far."""

    def __init__(self) -> None:
        super().__init__()
        self.writer: Final = LineWriter(sys.stderr)
        self._reported = 0

    @property
    def dropped(self) -> int:
        """The number of lines that were lost."""
        return self.writer.dropped

    def emit(self, record: logging.LogRecord) -> None:
        """Queue the record, or drop it."""
        try:
            text, dropped = self.format(record) + "\n", self.dropped
            if dropped > self._reported:
                text = self.format(_gap_record(dropped)) + "\n" + text
            if self.writer.write(text):
                self._reported = dropped
        except Exception:  # noqa: BLE001 - logging must not raise
            self.handleError(record)

    def flush(self) -> None:
        """Give the reader a moment. The logging module calls this when the program exits."""
        self.writer.flush()


def _gap_record(total: int) -> logging.LogRecord:
    template = "log_lines_dropped total=%d"
    return logging.LogRecord("logging", logging.WARNING, "", 0, template, (total,), None)
