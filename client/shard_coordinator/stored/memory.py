"""Which keys are in memory, and when each leaves it."""

import asyncio
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from shard_coordinator.errors import FencedOut
from shard_coordinator.ownership.activity import STATE_USE
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.shard import end_as_idle
from shard_coordinator.stored.backends import Backend, Limits
from shard_coordinator.stored.entries import Entry, OpenShard, Phase
from shard_coordinator.stored.health import HealthTracker
from shard_coordinator.stored.key_shard import KeyShard
from shard_coordinator.stored.saver import Saver

_LINGER_S: Final = 1.0  # before a shard without keys ends
# The snapshots that are taken in one iteration of the event loop.
_SLICE_KEYS: Final = 250
_SLICE_BYTES: Final = 1 << 20
# Unused keys are searched for changes with this budget per tick, about 0.5 % of a core.
_SEARCH_BYTES: Final = 1 << 16
_SEARCH_BYTES_PER_KEY: Final = 512
_SEARCH_BYTES_PER_SKIP: Final = 16  # or each tick would visit all used keys, however many
# Keys in use can stay beyond a limit for ever. With many of those, the drops skip some ticks.
_PASSED_PER_S: Final = 2_000
_DROP_GAP_MAX_S: Final = 1.0


@dataclass(slots=True)
class _Slot:
    used_at: float = 0.0
    size: int = 0
    handle: KeyShard | None = None


class Memory:
    """The entries of one cache that are neither dropped nor ended."""

    def __init__(self, backend: Backend, limits: Limits, health: HealthTracker) -> None:
        self.entries: Final[OrderedDict[Entry, _Slot]] = OrderedDict()  # least recently used first
        self.saver: Final = Saver(
            backend,
            limits,
            health,
            on_change=self.touch,
            on_end=self.end,
            has_block=self._has_block,
        )
        self.blocks: Final[dict[object, Entry]] = {}
        """The key of each `in_use` block. Any thread adds to it. An entry is its own block if user
        code has taken its value after the end of a use."""
        self._limits: Final = limits
        self._loop: Final = asyncio.get_running_loop()
        self._bytes = 0
        self._unsearched: dict[Entry, None] = {}
        self._search_budget = 0
        self._drops_at = -math.inf

    @property
    def is_full(self) -> bool:
        """Whether the keys with unsaved changes alone reach a limit."""
        unsaved, limits = self.saver.unsaved, self._limits
        if len(unsaved) >= limits.max_keys:
            return True
        if self._bytes <= limits.max_bytes or len(unsaved) <= 1:
            return False
        return sum(entry.size for entry in unsaved) >= limits.max_bytes

    def add(self, entry: Entry) -> None:
        """Keep a new entry, or revive a dropped one."""
        if entry.phase is Phase.DROPPED:
            entry.revive()
            del entry.run.dropped[entry.key]
        entry.run.entries[entry.key] = entry
        self.entries[entry] = _Slot()
        self.touch(entry)

    def revive_if_dropped(self, entry: Entry) -> None:
        """Keep the entry again, because user code still has it."""
        if entry.phase is Phase.DROPPED:
            self.add(entry)

    def touch(self, entry: Entry) -> None:
        """Record a use or a change."""
        if (slot := self.entries.get(entry)) is not None:
            size = entry.size
            self._bytes += size - slot.size
            slot.used_at, slot.size = self._loop.time(), size
            self.entries.move_to_end(entry)

    def was_used_since(self, entry: Entry, since: float) -> bool:
        """Whether an entry in memory has had a use, a block or a change since that time."""
        return bool(entry.uses) or self.entries[entry].used_at >= since

    def _has_block(self, entry: Entry) -> bool:
        """Whether a block may have changed the value since the last `watch_blocks`.

        A `Stored.use` block does not count, because it is there to change another key.
        """
        return any(
            kept is entry and not (isinstance(block, Block) and block.what == STATE_USE)
            for block, kept in self.blocks.copy().items()
        )

    def handle_of(self, entry: Entry) -> KeyShard:
        """Return the shard handle for the blocks of a key that is in memory."""
        slot = self.entries[entry]
        if slot.handle is None:
            slot.handle = KeyShard(entry, self.blocks)
        return slot.handle

    def end(self, entry: Entry, reason: Exception) -> None:
        """Give up an entry, whether or not it is saved, and interrupt its uses."""
        if entry.phase is Phase.DROPPED:
            del entry.run.dropped[entry.key]
        if entry.phase is not Phase.ENDED:
            entry.end(reason)
            self._remove(entry)
            entry.uses.interrupt(is_conflict=isinstance(reason, FencedOut))

    def drop_if_saved(self, entry: Entry) -> None:
        """Let go of a live entry, unless it has changed."""
        self.saver.check(entry)
        if entry.phase is Phase.LIVE and entry not in self.saver.unsaved:
            entry.drop()
            entry.run.dropped[entry.key] = entry
            self._remove(entry)

    def _remove(self, entry: Entry) -> None:
        if (slot := self.entries.pop(entry, None)) is not None:
            self._bytes -= slot.size
            self._unsearched.pop(entry, None)
            del entry.run.entries[entry.key]
            self.saver.forget(entry)
            self.end_if_empty(entry.run, _LINGER_S)

    # Background work

    async def tick(self) -> None:
        """Save and drop what is due."""
        while self.saver.check_due(_SLICE_KEYS, _SLICE_BYTES):  # noqa: ASYNC110 - only yields
            await asyncio.sleep(0)
        await self._look_at_resting()
        self.watch_blocks()
        self.saver.queue.tick()
        self.saver.review_unsaved()
        self._search()
        if self._loop.time() >= self._drops_at:
            await self._drop()

    async def _look_at_resting(self) -> None:
        pacer, resting = SnapshotPacer(), self.saver.resting
        for entry in resting.due(self._loop.time()):
            if not (entry in resting and _is_unchanged(entry)) and entry in self.entries:
                self.saver.check_in_background(entry)
            if pacer.is_due(entry):
                await asyncio.sleep(0)

    def watch_blocks(self) -> None:
        """Look for the changes of blocks, also of those that began after their key was dropped."""
        for block, entry in self.blocks.copy().items():
            is_open = entry.run.shard.activity.is_open(block)
            self.revive_if_dropped(entry)
            if entry.phase is not Phase.ENDED:
                self.saver.record_use(entry, is_counted=block is not entry)
                entry.numbers.expect_unawaited()
                self.touch(entry)
            if entry.phase is Phase.ENDED or not is_open:
                del self.blocks[block]

    def _search(self) -> None:
        """Look for changes that were made outside any use, as by a task that a request left."""
        self._unsearched = self._unsearched or dict.fromkeys(self.entries)
        self._search_budget = min(self._search_budget, 0) + _SEARCH_BYTES
        while self._unsearched and self._search_budget > 0:
            entry, _ = self._unsearched.popitem()
            if self._is_unused(entry) and not self.saver.is_watched(entry):
                if not _is_unchanged(entry):
                    self.saver.check(entry)
                self._search_budget -= _SEARCH_BYTES_PER_KEY + entry.size
            else:
                self._search_budget -= _SEARCH_BYTES_PER_SKIP

    async def _drop(self) -> None:
        pacer, with_blocks = SnapshotPacer(), set(self.blocks.copy().values())
        for entry, used_at in self._choose_drops(with_blocks):
            slot = self.entries.get(entry)
            if slot is not None and slot.used_at == used_at and self._may_drop(entry):
                self.drop_if_saved(entry)
            if pacer.is_due(entry):
                await asyncio.sleep(0)

    def _choose_drops(self, with_blocks: set[Entry]) -> list[tuple[Entry, float]]:
        limits, newest = self._limits, next(reversed(self.entries), None)
        idle_since = self._loop.time() - limits.idle_s
        key_count, byte_count = len(self.entries), self._bytes
        chosen, passed = [], 0
        for entry, slot in self.entries.items():
            # One key that exceeds `max_bytes` would otherwise be loaded for each request.
            is_over_bytes = byte_count > limits.max_bytes and entry is not newest
            if key_count <= limits.max_keys and not is_over_bytes and slot.used_at > idle_since:
                break
            if self._may_drop(entry) and entry not in with_blocks:
                chosen.append((entry, slot.used_at))
                key_count, byte_count = key_count - 1, byte_count - slot.size
            else:
                passed += 1
        self._drops_at = self._loop.time() + min(passed / _PASSED_PER_S, _DROP_GAP_MAX_S)
        return chosen

    def _is_unused(self, entry: Entry) -> bool:
        return entry.phase is Phase.LIVE and not entry.uses and entry not in self.saver.unsaved

    def _may_drop(self, entry: Entry) -> bool:
        run = entry.run
        is_held = run.ends_when_idle and run.shard.activity.requests()  # by `shard.in_use()`
        return self._is_unused(entry) and not (is_held or run.is_closing)

    def end_if_empty(self, run: OpenShard, delay_s: float) -> None:
        """Finish a shard that ends when idle, if it still has no keys after the delay."""
        if run.ends_when_idle and not (run.entries or run.is_closing):
            if run.end_timer is not None:
                run.end_timer.cancel()
            run.end_timer = self._loop.call_later(delay_s, self._end_shard, run)

    def _end_shard(self, run: OpenShard) -> None:
        # Without a lease, the coordinator could not retire the shard, which would stay closed.
        if (
            run.shard.activity.idle_s < _LINGER_S
            or not run.shard.lease_left_s
            or not (run.entries or run.shard.activity.is_kept() or end_as_idle(run.shard))
        ):
            self.end_if_empty(run, _LINGER_S)


def _is_unchanged(entry: Entry) -> bool:
    """Compare without charging the shard, which costs more than a small value's snapshot."""
    try:
        return entry.snapshot() == entry.saved
    except Exception:  # noqa: BLE001 - `Saver.check` reports it
        return False


class SnapshotPacer:
    """Tells a loop over many entries when to let other tasks run."""

    _keys = _bytes = 0

    def is_due(self, entry: Entry) -> bool:
        """Count the entry's snapshot, and return whether to yield now."""
        self._keys += 1
        self._bytes += entry.size
        if self._keys < _SLICE_KEYS and self._bytes < _SLICE_BYTES:
            return False
        self._keys = self._bytes = 0
        return True
