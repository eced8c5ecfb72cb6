"""Carries out the `save`, `delete` and `reload` of one use of a key."""

import asyncio
import contextlib
from collections.abc import Iterator

from shard_coordinator.errors import Misdirected, OutcomeUnknown
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry, Phase
from shard_coordinator.stored.saver import Waiter, deleted_error
from shard_coordinator.stored.uses import KeyUse


async def save(cache: Cache, use: KeyUse[Entry]) -> None:
    """Wait until the store has the current value of the use's key."""
    entry = use.entry
    _keep_or_raise(cache, entry)
    entry.require_readable()
    try:
        with _awaiting([use]):
            await _wait(cache, entry, cache.saver.request(entry), "saved")
    except OutcomeUnknown:
        if entry.phase is Phase.DELETING:
            raise _being_deleted(entry) from None
        raise
    if entry.is_deleted:
        raise deleted_error(entry)
    if entry.phase is Phase.ENDED:  # since the write; later changes would be lost
        use.interrupt()


async def delete(cache: Cache, use: KeyUse[Entry]) -> None:
    """Wait until the store has removed the use's key."""
    if not cache.backend.abilities.deletes:
        raise TypeError("pass a `delete` function to Stored to delete keys")
    entry, uses = use.entry, _uses_of_task(use)
    if entry.is_deleted:
        return
    with _awaiting(uses):
        cache.loader.cancel(entry, _being_deleted(entry))
        _keep_or_raise(cache, entry)
        await _wait(cache, entry, cache.saver.delete(entry), "deleted")
    for other in uses:
        if other.request_state is not None:
            other.request_state.pop("shard_state", None)
    if cache.backend.abilities.has_default:
        with contextlib.suppress(Exception):  # the key is deleted, even if it cannot be loaded
            await cache.move_to_new_entry(uses)


async def reload(cache: Cache, use: KeyUse[Entry]) -> None:
    """Give the use the store's value, if someone else has changed that."""
    entry, uses = use.entry, _uses_of_task(use)
    with _awaiting(uses):
        await cache.compare_with_store(entry)
        if entry.phase in {Phase.DELETING, Phase.ENDED}:
            await cache.move_to_new_entry(uses)
    use.entry.require_readable()


def _keep_or_raise(cache: Cache, entry: Entry) -> None:
    """Revive the entry if it was dropped. If it has ended, raise the reason."""
    if entry.phase is Phase.ENDED and entry.error is not None:
        raise entry.error
    cache.memory.revive_if_dropped(entry)


def _uses_of_task(use: KeyUse[Entry]) -> list[KeyUse[Entry]]:
    """Return the use, and the uses of its key that enclose it."""
    task = asyncio.current_task()
    return [use, *(one for one in use.entry.uses if one.task is task and one is not use)]


@contextlib.contextmanager
def _awaiting(uses: list[KeyUse[Entry]]) -> Iterator[None]:
    """During the block, no snapshot waits for the uses, and they are not cancelled."""
    were_delaying = [use for use in uses if use.delays_snapshots]
    for use in uses:
        use.calls_awaited += 1
        use.entry.uses.stop_delaying(use)
    try:
        yield
    finally:
        for use in uses:
            use.calls_awaited -= 1
        for use in were_delaying:
            if use.task is not None:
                use.entry.uses.delay_snapshots(use)


async def _wait(cache: Cache, entry: Entry, waiter: Waiter, verb: str) -> None:
    timeout_s = cache.limits.timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            error = await waiter
    except TimeoutError:
        raise OutcomeUnknown(
            f"key {entry.key!r} was not {verb} within {timeout_s:g} s; the change stays in memory,"
            " and its save is retried"
        ) from entry.error
    if error is not None:
        raise error


def _being_deleted(entry: Entry) -> Misdirected:
    return Misdirected(f"key {entry.key!r} is being deleted")
