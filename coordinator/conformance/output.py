"""Reads from an executor's output when it ran each shard. Times are arguments."""

import math
import re
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

_EVENT: Final = re.compile(r"(start|stop)[ \t]+(\d+)[:,]?(?:\s|$)")
_ESCAPES: Final = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0a-\x1f\x7f-\x9f]")
_LINE_BYTES_MAX: Final = 300
_LAST_LINES: Final = 15
_RUNS_MAX: Final = 1000
_BLOCK_BYTES: Final = 2048
"""Half of the smallest usual buffer. A program that flushes its lines also writes less."""


@dataclass(slots=True)
class Run:
    """The time from a shard's `start` line to its `stop` line."""

    started_at: float
    stopped_at: float = math.inf


class Output:
    """What one process has printed."""

    def __init__(self, keys: Collection[str]) -> None:
        self.runs: dict[str, deque[Run]] = {key: deque(maxlen=_RUNS_MAX) for key in keys}
        self.started_twice: set[str] = set()
        """The shards that were started while they ran."""
        self.has_start_on_stderr = False
        self.comes_in_blocks = True
        self.is_closed = False
        """Whether every process that could write to stdout has ended."""
        self._partial = {False: b"", True: b""}
        self._last_lines: deque[tuple[float, str]] = deque(maxlen=_LAST_LINES)

    def add(self, data: bytes, now: float, *, is_stderr: bool) -> None:
        """Take what one read has returned. No data means the end of that stream."""
        *lines, rest = (self._partial[is_stderr] + data).split(b"\n")
        if rest and not data:
            lines, rest = [rest], b""
        self._partial[is_stderr] = rest[:_LINE_BYTES_MAX]
        for line in lines:
            text = _ESCAPES.sub("", line[:_LINE_BYTES_MAX].decode(errors="replace"))
            self._add_line(text, now, is_stderr=is_stderr)
        if is_stderr:
            return
        if not data:
            self.is_closed = True
            for key in self.runs:
                self.end_run(key, now)
        elif len(data) < _BLOCK_BYTES:
            self.comes_in_blocks = False

    def _add_line(self, text: str, now: float, *, is_stderr: bool) -> None:
        self._last_lines.append((now, text))
        event = _EVENT.match(text)
        if event is None or event[2] not in self.runs:
            return
        verb, key = event.groups()
        if is_stderr:
            self.has_start_on_stderr |= verb == "start"
        elif verb == "stop":
            self.end_run(key, now)
        elif self.is_running(key):
            self.started_twice.add(key)
        else:
            self.runs[key].append(Run(now))

    def end_run(self, key: str, now: float) -> None:
        """Note that a shard has stopped, if it was running."""
        if self.is_running(key):
            self.runs[key][-1].stopped_at = now

    def is_running(self, key: str) -> bool:
        """Whether the shard has started and not stopped."""
        return bool(self.runs[key]) and self.runs[key][-1].stopped_at == math.inf

    def first_run_after(self, key: str, at: float) -> Run | None:
        """Return the shard's first run that had not ended at that time."""
        return next((run for run in self.runs[key] if run.stopped_at > at), None)

    def last_lines(self, origin: float) -> list[str]:
        """Return the end of both streams, each line with its seconds from `origin`."""
        return [f"{at - origin:+6.1f} s  {text}" for at, text in self._last_lines]
