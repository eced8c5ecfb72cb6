"""The shard handle that a request gets, through which its blocks keep the request's key.

A dropped entry stays weakly reachable, so a block in any thread can revive its key. A new use
shares the block's value once a load shows that the store has not changed.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator._support.in_use import in_use_manager
from shard_coordinator.ownership.shard import Shard, on_job
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored.entries import DELETION, Entry, Phase


class KeyShard(Shard):
    """Equal to the key's shard. Its `in_use` knows the key, in any thread and at any later time."""

    __slots__ = ("_blocks", "_entry", "shard")

    def __init__(self, entry: Entry, blocks: dict[object, Entry]) -> None:
        self.shard: Final = entry.run.shard
        self._entry: Final = entry
        self._blocks: Final = blocks

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "shard"), name)

    def __eq__(self, other: object) -> bool:
        return self.shard is (other.shard if isinstance(other, KeyShard) else other)

    def __hash__(self) -> int:
        return hash(self.shard)

    def finish(self) -> None:
        """See `Shard.finish`."""
        self.shard.finish()

    def report_failure(self, error: str, *, cause: BaseException | None = None) -> None:
        """See `Shard.report_failure`."""
        self.shard.report_failure(error, cause=cause)

    @property
    def request_key(self) -> str:
        """The key of the request that got this handle."""
        return self._entry.key

    def keep_key(self, shard: Shard, block: object) -> None:
        """Keep the key in memory, and watch it for changes, while this `in_use` block is open."""
        if shard is self.shard:
            self._blocks[block] = self._entry

    @in_use_manager
    def in_use(self, what: str = "in_use()") -> Iterator[None]:
        """See `Shard.in_use`. The block raises if it has made a change that cannot be saved."""
        entry = self._entry
        with contextlib.ExitStack() as stack:
            token = on_job.set(self.keep_key)
            try:
                stack.enter_context(self.shard.in_use(what))
            finally:
                on_job.reset(token)
            before = self._snapshot() if entry.phase is Phase.ENDED else None
            yield
            # A deletion during the block includes the block's changes.
            saved = before or entry.saved
            if entry.phase is Phase.ENDED and saved != DELETION and self._snapshot(saved) != saved:
                text = f"this block's change to key {entry.key!r} is not saved: {entry.error}"
                raise refusal(text, is_temporary=True) from entry.error

    def _snapshot(self, previous: bytes | None = None) -> bytes | None:
        try:
            return self._entry.snapshot(previous)
        except Exception:  # noqa: BLE001 - user data
            return None
