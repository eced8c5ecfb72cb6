"""Reads from an executor's output when it ran each shard. Times are arguments."""

import math
import re
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

_EVENT: Final = re.compile(r"\b(?P<verb>start|stop)[ \t]+(?P<key>\d+)[:,]?(?:\s|$)")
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
    started_by: int
    """The ID of the process that printed the line, or 0 if it is unknown."""
    stopped_at: float = math.inf
    stopped_by: int = 0


class Output:
    """What one process has printed."""

    def __init__(self, keys: Collection[str]) -> None:
        self.runs: dict[str, deque[Run]] = {key: deque(maxlen=_RUNS_MAX) for key in keys}
        self.started_twice: set[str] = set()
        """The shards that were started while they ran."""
        self.has_start_on_stderr = False
        self.prefixed_start = ""
        """The last line of either stream that had "start KEY" after other text."""
        self.comes_in_blocks = True
        self._partial: dict[str, bytes] = {}
        self._last_lines: deque[tuple[float, str]] = deque(maxlen=_LAST_LINES)

    def add_stdout(self, data: bytes, now: float, writer: int = 0) -> list[Run]:
        """Take what one read has returned, and return the runs that it started."""
        started = []
        for verb, key in self._events("stdout", data, now):
            if verb == "stop":
                self._end_run(key, now, writer)
            elif self.is_running(key):
                self.started_twice.add(key)
            else:
                started.append(Run(now, writer))
                self.runs[key].append(started[-1])
        if not data:
            for key in self.runs:
                self._end_run(key, now, 0)
        elif len(data) < _BLOCK_BYTES:
            self.comes_in_blocks = False
        return started

    def add_stderr(self, data: bytes, now: float) -> None:
        """Take what one read has returned."""
        events = self._events("stderr", data, now)
        self.has_start_on_stderr |= any(verb == "start" for verb, _ in events)

    def _events(self, stream: str, data: bytes, now: float) -> list[tuple[str, str]]:
        """Return the verb and key of each start and stop. No data means the end of the stream."""
        *lines, rest = (self._partial.get(stream, b"") + data).split(b"\n")
        if rest and not data:
            lines, rest = [rest], b""
        self._partial[stream] = rest[:_LINE_BYTES_MAX]
        texts = [
            _ESCAPES.sub("", line[:_LINE_BYTES_MAX].decode(errors="replace")) for line in lines
        ]
        self._last_lines.extend((now, text) for text in texts[-_LAST_LINES:])
        events = []
        for text in texts:
            event = _EVENT.search(text)
            if event is None or event["key"] not in self.runs:
                continue
            if event.start() == 0:
                events.append((event["verb"], event["key"]))
            elif event["verb"] == "start":
                self.prefixed_start = text
        return events

    def _end_run(self, key: str, now: float, writer: int) -> None:
        if self.is_running(key):
            self.runs[key][-1].stopped_at, self.runs[key][-1].stopped_by = now, writer

    def has_process_per_shard(self) -> bool:
        """Whether each of several shards had its own process, which printed both of its lines."""
        runs = [runs[0] for runs in self.runs.values() if runs]
        writers = {run.started_by for run in runs if run.started_by == run.stopped_by}
        return len(writers) == len(self.runs) > 1

    def explain_missing_start(self) -> str:
        """Say why a shard that was assigned may have no `start` line."""
        missing = 'The command was assigned its shards, but did not print "start KEY" for each.'
        rule = "A line on stdout must begin with those words, without a time or a log level."
        if self.prefixed_start and not any(self.runs.values()):
            return f"{missing} {rule} It printed {self.prefixed_start!r}."
        return (
            f"{missing} {rule} If it does print that line, its stdout is buffered: flush it after "
            "each line."
        )

    def is_running(self, key: str) -> bool:
        """Whether the shard has started and not stopped."""
        return bool(self.runs[key]) and self.runs[key][-1].stopped_at == math.inf

    def first_run_after(self, key: str, at: float) -> Run | None:
        """Return the shard's first run that had not ended at that time."""
        return next((run for run in self.runs[key] if run.stopped_at > at), None)

    def last_lines(self, origin: float) -> list[str]:
        """Return the end of both streams, each line with its seconds from `origin`."""
        return [f"{at - origin:+6.1f} s  {text}" for at, text in self._last_lines]
