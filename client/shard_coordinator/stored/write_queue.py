"""Groups the keys that have a pending snapshot into batches, and decides when each is written.

Few batches are written at a time, so that the changes which arrive during a write share the next
one. A failed batch is split in half, so that a key which the store refuses ends up alone. Slow
writes and retries leave room for the other keys.

A write costs the worker and the database as much as several requests do, however few keys it has.
So it begins only when the requests that have already arrived have joined it. A fixed delay would do
that too, but a single caller would have to wait for it.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.stored.backends import Abilities, start_task
from shard_coordinator.stored.entries import DELETION, Entry

_BATCH_BYTES: Final = 4 << 20  # a quarter of MariaDB's default packet limit
_RETRY_S: Final = 0.25
_RETRIES_AT_ONCE: Final = 2  # the two halves of a failed batch; an outage thus causes few attempts
_SLOW_S: Final = 0.25  # after so long, a write no longer keeps other batches waiting
# A request takes several iterations of the event loop from its socket to its save.
_QUIET_ITERATIONS: Final = 4
_GATHER_ITERATIONS_MAX: Final = 16


@dataclass(slots=True)
class _Batch:
    entries: list[Entry] = field(default_factory=list)
    size: int = 0
    is_open: bool = False  # more keys may join it
    is_retry: bool = False


@dataclass(slots=True)
class _Writer:
    """A task that writes one batch after another."""

    began_at: float  # of its present batch
    is_retrying: bool = False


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
        self.has_new_waiter = False
        """Set for each caller that begins to wait for a save."""

    @property
    def is_failing(self) -> bool:
        """Whether a write has failed and waits for its retry."""
        return bool(self._failed)

    def add(self, entry: Entry) -> None:
        """Queue a key."""
        if entry.pending == DELETION:  # it takes a call of its own
            self._submit(_Batch([entry]))
            return
        size = entry.size
        if not (self._queue and self._has_room(batch := self._queue[-1], size)):
            self._submit(batch := _Batch(is_open=True))
        batch.entries.append(entry)
        batch.size += size

    def _has_room(self, batch: _Batch, size: int) -> bool:
        if not batch.is_open or len(batch.entries) >= self._abilities.batch_max:
            return False
        return batch.size + size <= _BATCH_BYTES

    def retry_later(self, entries: list[Entry]) -> None:
        """Keep the keys of a failed write for a retry."""
        if half := len(entries) // 2:
            self._failed.appendleft(_Batch(entries[half:]))
            self._failed.appendleft(_Batch(entries[:half]))
        elif entries:
            self._failed.append(_Batch(entries))

    def tick(self) -> None:
        """Retry a few of the failed batches, and add a writer if the others have become slow."""
        if self._failed and (now := self._loop.time()) >= self._retry_at:
            self._retry_at = now + _RETRY_S
            for _ in range(min(self._free_retries(), len(self._failed))):
                batch = self._failed.popleft()
                batch.is_retry = True
                self._submit(batch)
        if self._queue:
            self._add_writer()

    def _free_retries(self) -> int:
        """Return how many failed batches may be retried now."""
        if any(batch.is_retry for batch in self._queue):  # the last retries have not even begun
            return 0
        # Retries may hang, so they leave one writer for new changes, unless there is only one.
        writers_for_retries = max(1, self._abilities.writers_max - 1)
        retrying = sum(writer.is_retrying for writer in self._writers.values())
        return min(_RETRIES_AT_ONCE, writers_for_retries - retrying)

    def close(self) -> None:
        """Cancel the writes."""
        self._queue.clear()
        for task in self._writers:
            task.cancel()

    def _submit(self, batch: _Batch) -> None:
        self._queue.append(batch)
        self._add_writer()

    def _add_writer(self) -> None:
        writers = self._writers.values()
        if len(writers) < self._abilities.writers_max and not self._are_enough(writers):
            writer = _Writer(self._loop.time())
            task = start_task(lambda: self._write_batches(writer))
            self._writers[task] = writer
            task.add_done_callback(self._remove_writer)

    def _are_enough(self, writers: Iterable[_Writer]) -> bool:
        """Whether these writers make another one needless. A slow one does not count."""
        slow_since = self._loop.time() - _SLOW_S
        return sum(writer.began_at > slow_since for writer in writers) >= self._abilities.writers

    def _remove_writer(self, task: asyncio.Task[None]) -> None:
        del self._writers[task]
        # A batch has arrived since the task ended, or the end of `asyncio.run` has cancelled it.
        if self._queue:
            self._add_writer()

    async def _gather(self) -> bool:
        """Let further changes join the only batch. Return whether there is a batch to write."""
        quiet = 0
        for _ in range(_GATHER_ITERATIONS_MAX):
            if len(self._queue) != 1 or quiet == _QUIET_ITERATIONS:
                break
            self.has_new_waiter = False
            await asyncio.sleep(0)
            quiet = 0 if self.has_new_waiter else quiet + 1
        return bool(self._queue)

    async def _write_batches(self, writer: _Writer) -> None:
        while await self._gather():
            batch = self._queue.popleft()
            writer.began_at, writer.is_retrying = self._loop.time(), batch.is_retry
            is_written = await self._write(batch.entries)
            if is_written and batch.is_retry:  # the store works again
                while self._failed:
                    self._submit(self._failed.popleft())
            if self._are_enough(other for other in self._writers.values() if other is not writer):
                return  # they were added while this one was slow
