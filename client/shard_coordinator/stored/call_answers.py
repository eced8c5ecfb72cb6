"""Lets the answer to a typed call wait for saves, by the rules of `request_keys.py`.

A call is a write, unless its method only reads. Most calls wait for nothing but their save, and a
coroutine for each step would cost more than the step. So a step returns what to await, or None.
"""

# ruff: noqa: SLF001 - public attributes of `StoredValue` would have to be kept

import asyncio
from collections.abc import Awaitable
from typing import Any, Final

from shard_coordinator.errors import OutcomeUnknown
from shard_coordinator.stored import calls
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.stream_saves import StreamSaves, stop_changing
from shard_coordinator.stored.values import StoredValue

_READ_WAIT_MAX_S: Final = 86_400.0


class CallAnswer(RequestKeys):
    """The keys of one call. After `open`, its handler runs inside this context manager."""

    stored: StoredValue[Any] | None = None
    """The use of the executor's `state`, which `open` begins."""

    def open(self) -> Awaitable[object] | None:
        """Begin the use of `state`. Without one, hold a read that would have to wait anyway."""
        if (stored := self.stored) is not None:
            is_begun = stored._cache.begin_at_once(stored._shard, stored._key, stored._use)
            return None if is_begun else stored.__aenter__()
        if self.is_write:
            return None
        self.wait_before_read = _until_written
        return None if self._held is None else self.hold_read_for_generators()

    def __exit__(self, *_error: object) -> None:
        stored, self.stored = self.stored, None
        RequestKeys.__exit__(self)
        if stored is not None:
            stored._end()

    def begin_stream(self) -> StreamSaves:
        """Let no snapshot wait for the end of this call."""
        if self.stored is not None:
            stop_changing(self.stored._use)
        return StreamSaves(self)

    def wait(self, *, is_success: bool, read_timeout_s: float) -> Awaitable[None] | None:
        """Hold the answer. Raises what `StoredValue.save` raises."""
        if self.is_write:
            return self.save(is_success=is_success)
        uses = self.unconfirmed()
        return _join_saves(uses, read_timeout_s) if uses else None


async def _join_saves(uses: list[calls.CacheUse], timeout_s: float) -> None:
    try:
        async with asyncio.timeout(min(timeout_s, _READ_WAIT_MAX_S)):
            await calls.join_saves(uses, goes_on=lambda: False)
    except TimeoutError:
        raise OutcomeUnknown("a change that it has read is not saved yet") from None


def _until_written(written: Waiter) -> Waiter:
    return written
