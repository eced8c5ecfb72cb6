"""The stored values that a shard's generators keep open across their `yield`.

Handlers and jobs reach such a value through the state, where the kit cannot see it. The generator
may even have yielded only a part of it. So each request and job counts as a user of all of them,
and `request_keys.py` waits for them by its usual rules.

The exception is a handler or a job that never gets the state: not as a parameter, not from
`executor.state`, and not as a stored `value`. Other code's changes must not delay or fail it, or
make it run again. If a generator yields nothing, all code may have its values.

Unlike a `Stored.use` block, such a use is not attached to its key. It is never refused, paused or
interrupted, because its code may not touch the value at all.

Code that awaits the save itself has been told the result, and may answer "queued" in an outage. It
waits again only if the value has changed since.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from shard_coordinator._support.contexts import generator_task, opened_stores, running_held_uses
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
    is_in_state: bool  # and not in an `@executor.shard` generator


_by_shard: Final[dict[Shard, list[Held]]] = {}  # only the shards that have any


def held_by(shard: Shard) -> Sequence[Held]:
    """Return what the shard's `state` and its `@executor.shard` generator hold, oldest first."""
    return _by_shard.get(shard, ())


@contextlib.contextmanager
def holding(shard: Shard, value: Any, cache: Cache, use: KeyUse[Entry]) -> Iterator[None]:
    """Record the value of a `Stored.use` block, if that block is a generator's."""
    if generator_task.get() is not asyncio.current_task():
        yield
        return
    held = Held(value, cache, use, is_in_state=opened_stores.get() is not None)
    _by_shard.setdefault(shard, []).append(held)
    try:
        yield
    finally:
        _by_shard[shard].remove(held)
        if not _by_shard[shard]:
            del _by_shard[shard]


class HeldUses:
    """One request's or job's uses of the held values. Its code runs inside this context manager."""

    __slots__ = ("_after_own_save", "_task", "_token", "_uses", "awaited", "has_state")

    def __init__(self, held: Sequence[Held], *, has_state: bool) -> None:
        self.awaited: Final = [one for one in held if one.cache.limits.holds_writes]
        self.has_state = has_state or not all(one.is_in_state for one in self.awaited)
        """Whether the code may have the values. Any of its threads may set it."""
        self._uses: Final[dict[Entry, CacheUse]] = {}
        self._after_own_save: Final[dict[Entry, bytes]] = {}
        """Each value's snapshot from when the code last got the result of a save."""

    def __enter__(self) -> None:
        for held in self.awaited:
            self._add(held, began_after=held.use.entry.numbers.queued)
        self._task = asyncio.current_task()
        self._token = running_held_uses.set(self)

    def __exit__(self, *_error: object) -> None:
        running_held_uses.reset(self._token)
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

    def record_access(self, entry: Entry) -> None:
        """Record that the code has got this entry's value, or a copy of it."""
        self.has_state = self.has_state or any(held.use.entry is entry for held in self.awaited)

    def all(self) -> list[CacheUse]:
        """Return a use of each value that the code may have had."""
        if not self.has_state:
            return []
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
        self.record_access(entry)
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
    uses: HeldUses | None = running_held_uses.get()
    return uses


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
