"""The stored values that a shard's generators keep open across their `yield`.

Handlers and jobs reach such a value through the state, where the kit cannot see it. The generator
may even have yielded only a part of it. So each request and job counts as a user of all of them,
and `request_keys.py` waits for them by its usual rules.

Unlike a `Stored.use` block, such a use is not attached to its key. It is never refused, paused or
interrupted, because its code may not touch the value at all.

Code that awaits the save itself has been told the result, and may answer "queued" in an outage. It
waits again only if the value has changed since.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from shard_coordinator._support.contexts import generator_task
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.calls import CacheUse
from shard_coordinator.stored.entries import Entry, Phase
from shard_coordinator.stored.uses import KeyUse


class Held(NamedTuple):
    """One open `Stored.use` block of a generator."""

    value: Any  # its `StoredValue`, whose module imports this one
    cache: Cache
    use: KeyUse[Entry]  # the generator's own; a deletion or a reload replaces its entry


_by_shard: Final[dict[Shard, list[Held]]] = {}  # only the shards that have any
_of_running_code: Final = contextvars.ContextVar["HeldUses | None"]("held_uses", default=None)


def held_by(shard: Shard) -> Sequence[Held]:
    """Return what the shard's `state` and its `@executor.shard` generator hold, oldest first."""
    return _by_shard.get(shard, ())


@contextlib.contextmanager
def holding(shard: Shard, held: Held) -> Iterator[None]:
    """Record the value of a `Stored.use` block, if that block is a generator's."""
    if generator_task.get() is not asyncio.current_task():
        yield
        return
    _by_shard.setdefault(shard, []).append(held)
    try:
        yield
    finally:
        _by_shard[shard].remove(held)
        if not _by_shard[shard]:
            del _by_shard[shard]


class HeldUses:
    """One request's or job's uses of the held values. Its code runs inside this context manager."""

    __slots__ = ("_after_own_save", "_task", "_token", "_uses", "awaited")

    def __init__(self, held: Sequence[Held]) -> None:
        self.awaited: Final = [one for one in held if one.cache.limits.holds_writes]
        self._uses: Final[dict[Entry, CacheUse]] = {}
        self._after_own_save: Final[dict[Entry, bytes]] = {}
        """Each value's snapshot from when the code last got the result of a save."""

    def __enter__(self) -> None:
        for held in self.awaited:
            self._add(held, began_after=held.use.entry.numbers.queued)
        self._task = asyncio.current_task()
        self._token = _of_running_code.set(self)

    def __exit__(self, *_error: object) -> None:
        _of_running_code.reset(self._token)
        for held in self.awaited:
            if held.use.entry.phase is Phase.ENDED and not held.use.entry.is_deleted:
                held.use.interrupt()  # its generator must load it again, or all answers would fail
        self._task = None  # the tasks that it has started may go on
        self.awaited.clear()
        self._uses.clear()
        self._after_own_save.clear()

    def _add(self, held: Held, *, began_after: int) -> None:
        entry = held.use.entry
        entry.uses.stop_delaying(held.use)  # no snapshot can wait for the generator's end
        self._uses[entry] = held.cache, KeyUse(entry=entry, began_after=began_after)

    def all(self) -> list[CacheUse]:
        """Return a use of each value that the code may have had."""
        for held in self.awaited:
            if held.use.entry not in self._uses:  # it was deleted or reloaded meanwhile
                self._add(held, began_after=0)
        return list(self._uses.values())

    def to_wait_for(self) -> list[CacheUse]:
        """Like `all`, without the values that are as the code's own save has left them."""
        return [(cache, use) for cache, use in self.all() if not self._is_settled(use.entry)]

    def _is_settled(self, entry: Entry) -> bool:
        before = self._after_own_save.get(entry)
        return before is not None and before == _snapshot_of(entry, before)

    def use_of(self, entry: Entry) -> KeyUse[Entry] | None:
        """Return the code's use of the entry, if that is a held one."""
        return next((use for _, use in self.all() if use.entry is entry), None)

    def forget(self, entry: Entry) -> None:
        """Wait no more for a value that the code itself has replaced with the store's."""
        self._uses.pop(entry, None)

    def record_save(self, entry: Entry, caller: object, *, is_saved: bool) -> None:
        """Record the end of a save for which `caller`, a task or a thread, has waited.

        The code has made no change during the wait, unless it was another of its tasks that waited.
        Changes for which other requests wait are therefore theirs.
        """
        is_other_task = isinstance(caller, asyncio.Task) and caller is not self._task
        if is_other_task or entry not in self._uses:
            return
        is_alone = is_saved and not self._uses[entry][0].saver.is_awaited(entry)
        if (snapshot := entry.saved if is_alone else _snapshot_of(entry)) is not None:
            self._after_own_save[entry] = snapshot


def _snapshot_of(entry: Entry, previous: bytes | None = None) -> bytes | None:
    with contextlib.suppress(Exception):  # the wait for its save reports it
        return entry.snapshot(previous)
    return None


def held_uses() -> HeldUses | None:
    """Return those of the running request or job, if its shard holds any value."""
    return _of_running_code.get()


@contextlib.contextmanager
def own_save(entry: Entry, caller: object) -> Iterator[None]:
    """Put this around a save whose result goes to user code; see `HeldUses.record_save`."""
    is_saved = False
    try:
        yield
        is_saved = True
    finally:
        if (uses := held_uses()) is not None:
            uses.record_save(entry, caller, is_saved=is_saved)
