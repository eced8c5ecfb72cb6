"""Lets the answer to a typed call wait for saves, by the rules of `request_keys.py`.

A call is a write, unless its method only reads.
"""

import asyncio
from types import TracebackType
from typing import Any, Final

from shard_coordinator.errors import OutcomeUnknown
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored import calls
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.stream_saves import StreamSaves, stop_changing
from shard_coordinator.stored.values import StoredValue

_READ_WAIT_MAX_S: Final = 86_400.0


class CallAnswer:
    """The keys of one call. Its handler runs inside this context manager."""

    __slots__ = ("_keys", "_own")

    def __init__(
        self,
        shard: Shard,
        own: StoredValue[Any] | None = None,
        *,
        is_write: bool,
        waits_for_own: bool = False,
        has_state: bool = True,
    ) -> None:
        """`own` is an unopened use of the executor's `state`."""
        self._own: Final = own
        self._keys: Final = RequestKeys(
            own if waits_for_own else None, shard, is_write=is_write, has_state=has_state
        )
        if own is None and not is_write:
            self._keys.wait_before_read = _until_written

    async def __aenter__(self) -> StoredValue[Any] | None:
        if self._own is not None:
            await self._own.__aenter__()
        elif not self._keys.is_write:
            await self._keys.hold_read_for_generators()
        self._keys.__enter__()
        return self._own

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._keys.__exit__()
        if self._own is not None:
            await self._own.__aexit__(kind, error, trace)

    def begin_stream(self) -> StreamSaves:
        """Let no snapshot wait for the end of this call."""
        if self._own is not None:
            stop_changing(self._own._use)  # noqa: SLF001 - a public attribute would have to be kept
        return StreamSaves(self._keys)

    async def wait(self, *, is_success: bool, read_timeout_s: float) -> None:
        """Return once the answer may be sent. Raises what `StoredValue.save` raises."""
        keys = self._keys
        if keys.is_write:
            await keys.save(is_success=is_success)
        elif uses := keys.unconfirmed():
            try:
                async with asyncio.timeout(min(read_timeout_s, _READ_WAIT_MAX_S)):
                    await calls.join_saves(uses, goes_on=lambda: False)
            except TimeoutError:
                raise OutcomeUnknown("a change that it has read is not saved yet") from None
        keys.record_start()


def _until_written(written: Waiter) -> Waiter:
    return written
