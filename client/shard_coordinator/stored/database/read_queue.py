"""Combines the reads of a `SqlStore` into batches."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator.stored.backends import BATCH_MAX, start_task
from shard_coordinator.stored.database.databases import CharacterError, DeniedError, RefusedError
from shard_coordinator.stored.database.table import Read


class ReadQueue[Q, R]:
    """Runs one batch of reads at a time, so that those which arrive meanwhile share the next."""

    def __init__(
        self,
        read: Callable[[list[Q]], Awaitable[list[R]]],
        *,
        group_of: Callable[[Q], object] | None = None,
    ) -> None:
        """With `group_of`, only the reads of one group share a batch."""
        self._read: Final = read
        self._group_of: Final = group_of
        self._wanted: Final[dict[asyncio.Future[R | Exception], Q]] = {}
        self._task: asyncio.Task[None] | None = None

    async def get(self, read: Q) -> R:
        """Return what the next batch finds."""
        outcome: asyncio.Future[R | Exception] = asyncio.get_running_loop().create_future()
        self._wanted[outcome] = read
        if self._task is None or self._task.done():
            self._task = start_task(self._read_wanted)
        try:
            result = await outcome
        finally:
            self._wanted.pop(outcome, None)
        if isinstance(result, Exception):
            raise result
        return result

    async def _read_wanted(self) -> None:
        while self._wanted:
            batch = dict(itertools.islice(self._wanted.items(), BATCH_MAX))
            if (group_of := self._group_of) is not None:
                group = group_of(next(iter(batch.values())))
                batch = {one: read for one, read in batch.items() if group_of(read) == group}
            results = await self._read_apart(list(batch.values()))
            for outcome, result in zip(batch, results, strict=True):
                self._wanted.pop(outcome, None)
                if not outcome.done():
                    outcome.set_result(result)

    async def _read_apart(self, reads: list[Q]) -> list[R | Exception]:
        """Halve a batch that the database refuses, until the keys that it means are alone."""
        try:
            return [*await self._read(reads)]
        except Exception as error:  # noqa: BLE001 - raised by each load
            if not isinstance(error, RefusedError) or isinstance(error, DeniedError):
                return [error] * len(reads)
            if len(reads) == 1:
                return [_refused(reads[0], error)]
        half = len(reads) // 2
        return await self._read_apart(reads[:half]) + await self._read_apart(reads[half:])

    def close(self) -> None:
        """Cancel the reads."""
        if self._task is not None:
            self._task.cancel()


def _refused(read: object, error: RefusedError) -> Exception:
    if not (isinstance(error, CharacterError) and isinstance(read, Read)):
        return error
    return ValueError(
        f"the database cannot hold key {read.key!r} of shard {read.token.key!r}: {error};"
        " convert it to UTF-8, which is utf8mb4 in MariaDB and MySQL"
    )
