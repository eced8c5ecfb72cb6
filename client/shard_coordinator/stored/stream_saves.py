"""The guarantee that no item of a stream shows a change that a crash then loses.

A read's rule, which waits only for the saves that others await, is not enough. A reader that has
seen a lost event would skip the next one. So an item waits for a snapshot that is taken after it,
and for the write of that snapshot, whoever has made the change.

Changes are not tracked, so a snapshot encodes the whole value. All items of a key therefore share
one. While snapshots find no change, they keep a gap that grows with the value's size, or readers
that wake at different moments would still cause one each.
"""

import asyncio
import math
import weakref
from dataclasses import dataclass
from functools import partial
from typing import Final

from shard_coordinator.stored import calls
from shard_coordinator.stored.backends import start_task
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.uses import KeyUse

_GAP_S_PER_BYTE: Final = 1e-7  # at least ten times as long as most values take to encode
_GAP_MAX_S: Final = 0.1

type _Save = asyncio.Future[Exception | None]


@dataclass(slots=True)
class _Schedule:
    """The snapshots for the items of one key."""

    next: _Save | None = None  # until it asks for its snapshot
    not_before: float = -math.inf


_schedules: Final = weakref.WeakKeyDictionary[Entry, _Schedule]()


class StreamSaves:
    """The keys of one stream."""

    __slots__ = ("_keys",)

    def __init__(self, keys: RequestKeys) -> None:
        self._keys: Final = keys

    def for_item(self) -> list[_Save]:
        """Return what an item that was just yielded waits for. Each result is None or an error."""
        saves = []
        for cache, use in self._keys.take_shown():
            stop_changing(use)
            if self._keys.is_write or cache.limits.holds_reads:
                saves.append(_next_save(cache, use.entry))
        return saves

    @property
    def is_saving(self) -> bool:
        """Whether the generator is in a transaction, or awaits a save."""
        return self._keys.is_saving


def stop_changing(use: KeyUse[Entry]) -> None:
    """Treat a stream's use like that of a web response that has begun."""
    use.entry.uses.stop_delaying(use)
    use.is_changing, use.may_confirm = False, True


def _next_save(cache: Cache, entry: Entry) -> _Save:
    if (schedule := _schedules.get(entry)) is None:
        schedule = _schedules[entry] = _Schedule()
    if schedule.next is None:
        schedule.next = start_task(partial(_save, cache, entry, schedule))
    return schedule.next


async def _save(cache: Cache, entry: Entry, schedule: _Schedule) -> Exception | None:
    """It has no timeout, because the change stays in memory, and may have taken the item."""
    try:
        if (wait_s := schedule.not_before - cache.loop.time()) > 0:
            await asyncio.sleep(wait_s)
    finally:
        schedule.next = None
    schedule.not_before = cache.loop.time() + min(entry.size * _GAP_S_PER_BYTE, _GAP_MAX_S)
    use = KeyUse(entry=entry, began_after=entry.numbers.queued)
    try:
        await calls.wait_for_keys([(cache, use)], has_timeout=False, goes_on=lambda: False)
    except Exception as error:  # noqa: BLE001 - the store reports it, and each stream ends
        return error
    if entry.numbers.queued != use.began_after:
        schedule.not_before = -math.inf
    return None
