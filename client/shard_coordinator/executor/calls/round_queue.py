"""Decides when each running key gets a round; see `rounds.py`.

With all keys of a backlog in their rounds at once, each iteration of the event loop would take
seconds. So only some are, apart from those whose handlers wait for something else. A key whose
message has just become due has places of its own, and the latest goes first, so that no backlog
delays a timer.
"""

import asyncio
import contextvars
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator._support.tasks import cancel_tasks

_PLACES: Final = 64  # of each line; with fewer, their saves would be too small
_ROUNDS_MAX: Final = 5000  # with the slow ones
_ROUND_S: Final = 1.0  # so that failures are recorded soon
_FRESH_ROUND_S: Final = 0.1  # a backlog that has just become due must soon leave these places

type Round = Callable[[str, float, Callable[[], object]], Awaitable[bool]]
"""See `Rounds.run`. It takes a key, and must not raise."""


@dataclass(slots=True, eq=False)
class _Line:
    takes_latest: bool
    round_s: float
    keys: OrderedDict[str, None] = field(default_factory=OrderedDict)
    running: set[str] = field(default_factory=set)  # those that have one of its places


class RoundQueue:
    """The keys of one executor that may have due messages. Each has one round at a time."""

    def __init__(self, run: Round, on_progress: Callable[[str], object]) -> None:
        """`on_progress` gets each key whose round has ended, or has become slow."""
        self._run: Final = run
        self._on_progress: Final = on_progress
        self._fresh: Final = _Line(takes_latest=True, round_s=_FRESH_ROUND_S)
        self._backlog: Final = _Line(takes_latest=False, round_s=_ROUND_S)
        self._tasks: Final[dict[str, asyncio.Task[None]]] = {}
        self._again: Final[dict[str, bool]] = {}  # whether each is fresh
        self._loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """Whether no key has a round, or waits for one."""
        return not self._tasks

    def add(self, keys: Iterable[str], *, is_fresh: bool = False) -> None:
        """Let the keys read their messages after this call. Of fresh ones, the last goes first."""
        for key in keys:
            self._enqueue(key, is_fresh=is_fresh)
        self._start_more(self._fresh if is_fresh else self._backlog)

    def _enqueue(self, key: str, *, is_fresh: bool) -> None:
        if key in self._tasks:
            self._again[key] = is_fresh or self._again.get(key, False)
            return
        line, other = (self._fresh, self._backlog) if is_fresh else (self._backlog, self._fresh)
        other.keys.pop(key, None)
        line.keys[key] = None
        if is_fresh:
            line.keys.move_to_end(key)

    def _has_room(self, line: _Line) -> bool:
        return len(line.running) < _PLACES and len(self._tasks) < _ROUNDS_MAX

    def _start_more(self, line: _Line) -> None:
        while line.keys and self._has_room(line) and not self._is_closed:
            key, _ = line.keys.popitem(last=line.takes_latest)
            line.running.add(key)
            work, context = self._round(key, line), self._context.copy()
            self._tasks[key] = asyncio.Task(work, loop=self._loop, context=context)

    async def _round(self, key: str, line: _Line) -> None:
        def leave_place() -> None:
            line.running.discard(key)
            self._on_progress(key)
            self._start_more(self._fresh)
            self._start_more(self._backlog)

        has_more = await self._run(key, line.round_s, leave_place)
        del self._tasks[key]
        leave_place()
        if has_more or key in self._again:
            self.add([key], is_fresh=self._again.pop(key, False) and not has_more)

    async def close(self) -> None:
        """Cancel the rounds."""
        self._is_closed = True
        await cancel_tasks(list(self._tasks.values()))
