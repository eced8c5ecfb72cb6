"""Groups the keys that have a pending snapshot into batches, and decides when each is written.

Few batches are written at a time, so that the changes which arrive during a write share the next
one. A failed batch is split in half, so that a key which the store refuses ends up alone. Slow
writes and retries leave room for the other keys.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.stored.backends import Abilities, start_task
from shard_coordinator.stored.entries import DELETION, Entry

_BATCH_BYTES: Final = 4 << 20  # a quarter of MariaDB's default packet limit
_RETRY_S: Final = 0.25
_RETRIES_AT_ONCE: Final = 2
_SLOW_S: Final = 0.25  # after so long, a write no longer keeps other batches waiting


@dataclass(slots=True)
class _Batch:
    entries: list[Entry] = field(default_factory=list)
    size: int = 0
    is_open: bool = False  # more keys may join it
    is_retry: bool = False


@dataclass(slots=True)
class _Writer:
    began_at: float
    batch: _Batch | None = None


class WriteQueue:
    """The queued, running and failed batches of one cache."""

    def __init__(
        self, abilities: Abilities, write: Callable[[list[Entry]], Awaitable[bool]]
    ) -> None:
        """`write` returns whether all keys were written, and passes the others to `retry_later`."""
        self._abilities: Final = abilities
        self._write: Final = write
        self._loop: Final = asyncio.get_running_loop()
        self._queue: Final[deque[_Batch]] = deque()
        self._failed: Final[deque[_Batch]] = deque()
        self._writers: Final[dict[asyncio.Task[None], _Writer]] = {}
        self._retry_at = -math.inf

    @property
    def is_failing(self) -> bool:
        """Whether a write has failed and waits for its retry."""
        return bool(self._failed)

    def add(self, entry: Entry) -> None:
        """Queue a key."""
        if entry.pending == DELETION:  # it takes a call of its own
            self._submit(_Batch([entry]))
            return
        if not self._queue or not self._has_room(self._queue[-1], entry):
            self._submit(_Batch(is_open=True))
        self._queue[-1].entries.append(entry)
        self._queue[-1].size += entry.size

    def _has_room(self, batch: _Batch, entry: Entry) -> bool:
        if not batch.is_open or len(batch.entries) >= self._abilities.batch_max:
            return False
        return batch.size + entry.size <= _BATCH_BYTES

    def retry_later(self, entries: list[Entry]) -> None:
        """Keep the keys of a failed write for a retry."""
        if half := len(entries) // 2:
            self._failed.appendleft(_Batch(entries[half:]))
            self._failed.appendleft(_Batch(entries[:half]))
        elif entries:
            self._failed.append(_Batch(entries))

    def tick(self) -> None:
        """Retry a few of the failed batches, and pass writes that are slow."""
        if self._failed and (now := self._loop.time()) >= self._retry_at:
            self._retry_at = now + _RETRY_S
            for _ in range(min(self._free_retries(), len(self._failed))):
                batch = self._failed.popleft()
                batch.is_retry = True
                self._submit(batch)
        if self._queue:
            self._add_writer()

    def _free_retries(self) -> int:
        if any(batch.is_retry for batch in self._queue):
            return 0
        running = sum(w.batch is not None and w.batch.is_retry for w in self._writers.values())
        return min(_RETRIES_AT_ONCE, max(1, self._abilities.writers_max - 1) - running)

    def close(self) -> None:
        """Cancel the writes."""
        self._queue.clear()
        for task in self._writers:
            task.cancel()

    def _submit(self, batch: _Batch) -> None:
        self._queue.append(batch)
        self._add_writer()

    def _add_writer(self) -> None:
        if len(self._writers) < self._abilities.writers_max and self._is_turn(None):
            writer = _Writer(self._loop.time())
            task = start_task(lambda: self._write_queue(writer))
            self._writers[task] = writer
            task.add_done_callback(self._forget)

    def _is_turn(self, writer: _Writer | None) -> bool:
        """Whether this writer, or a new one, may take a batch."""
        others = [other for other in self._writers.values() if other is not writer]
        if len(others) < self._abilities.writers:
            return True
        slow_since = self._loop.time() - _SLOW_S
        return sum(other.began_at > slow_since for other in others) < self._abilities.writers

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._writers.pop(task, None)
        if self._queue:  # the task was cancelled, as all are when `asyncio.run` ends
            self._add_writer()

    async def _write_queue(self, writer: _Writer) -> None:
        while self._queue:
            batch = writer.batch = self._queue.popleft()
            writer.began_at = self._loop.time()
            is_written = await self._write(batch.entries)
            while is_written and batch.is_retry and self._failed:  # the store works again
                self._submit(self._failed.popleft())
            if not self._is_turn(writer):
                break
        self._writers.pop(asyncio.current_task(), None)  # type: ignore[arg-type]
