"""Admits the uses of keys, and carries out their calls."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from shard_coordinator.errors import FencedOut, Misdirected, OutcomeUnknown, Unavailable
from shard_coordinator.shard import Shard
from shard_coordinator.stored.backends import Backend, Limits, start_task
from shard_coordinator.stored.entries import Entry, OpenShard, Phase
from shard_coordinator.stored.health import InferredHealth, ProbedHealth
from shard_coordinator.stored.late_saves import LateSaves
from shard_coordinator.stored.loader import Loader, load_timeout
from shard_coordinator.stored.memory import Memory
from shard_coordinator.stored.saver import TICK_S
from shard_coordinator.stored.stop import Stop
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.traffic import Traffic

_READING: Final = (Phase.LOADING, Phase.CHECKING)


class Cache:
    """The keys of all shards that are open on one event loop.

    It closes itself, and calls `on_close`, once it has no open shard and nobody watches it.
    """

    def __init__(self, backend: Backend, limits: Limits, on_close: Callable[[], object]) -> None:
        self.backend: Final = backend
        self.limits: Final = limits
        self.loop: Final = asyncio.get_running_loop()
        self.shards: Final[dict[Shard, OpenShard]] = {}
        self.health: Final = ProbedHealth(backend.probe) if backend.probe else InferredHealth()
        self.memory: Final = Memory(backend, limits, self.health)
        self.saver: Final = self.memory.saver
        self.loader: Final = Loader(backend, limits, self.memory, self.health)
        self._watchers = 0
        self._on_close: Final = on_close
        self._ticker: Final = start_task(self._tick)

    def watch(self) -> None:
        """Stay open, and keep probing the store, until `unwatch`."""
        self._watchers += 1

    def unwatch(self) -> None:
        """Undo one `watch`."""
        self._watchers -= 1
        self._close_if_unused()

    def report(self) -> Traffic:
        """Return the store's health and the figures of its keys."""
        health, now = self.health.health(), self.loop.time()
        unsaved_since = next(iter(self.saver.unsaved.values()), now)
        return Traffic(
            keys=len(self.memory.entries),
            unsaved_s=now - unsaved_since,
            store_worked_s=health.worked_s,
            store_failing_s=health.failing_s if health.works is False else None,
            store_error=health.error,
        )

    def _close_if_unused(self) -> None:
        if self.shards or self._watchers:
            return
        self._on_close()
        self._ticker.cancel()
        self.health.close()
        self.saver.queue.close()
        self.backend.close()

    async def _tick(self) -> None:
        while True:
            self.health.tick(is_watched=self._watchers > 0)
            await asyncio.sleep(TICK_S)
            await self.memory.tick()

    # Uses

    async def begin(self, shard: Shard, key: str, use: KeyUse[Entry]) -> None:
        """Attach the use to the key's entry, once that is loaded and may be used."""
        entry = self.admitting(shard).entries.get(key)
        is_ready = entry is not None and entry.phase is Phase.LIVE and entry.uses.pause is None
        if entry is None or not is_ready:
            entry = await self._wait_for_entry(shard, key)
        if self.saver.is_overdue(entry):
            raise Unavailable(f"key {key!r} has changes that are not saved") from entry.error
        use.task = asyncio.current_task()
        self._attach(use, entry)

    def _attach(self, use: KeyUse[Entry], entry: Entry) -> None:
        use.entry = entry
        entry.uses.add(use)
        entry.uses.set_short(use, is_short=True)
        self.saver.watch(entry)

    def end(self, use: KeyUse[Entry]) -> None:
        """Record the end of a use."""
        use.task = use.mirror = None
        use.entry.uses.remove(use)
        self.memory.touch(use.entry)

    def admitting(self, shard: Shard) -> OpenShard:
        """Return the record of a shard that admits new uses."""
        owner = self.shards.get(shard)
        if owner is None or owner.is_closing:
            raise Misdirected(f"shard {shard.key!r} is stopping, or was not opened")
        if shard.epoch < owner.fenced_below:
            text = f"shard {shard.key!r} has a newer owner"
            raise FencedOut(text, epoch=shard.epoch, highest=owner.fenced_below)
        return owner

    async def _wait_for_entry(self, shard: Shard, key: str) -> Entry:
        deadline = self.loop.time() + self.limits.timeout_s
        while True:
            owner = self.admitting(shard)
            if key not in owner.entries and self.memory.is_full:
                if self.saver.queue.is_failing or self.loop.time() >= deadline:
                    count = len(self.saver.unsaved)
                    raise Unavailable(f"{count} keys have changes that are not saved")
                await asyncio.sleep(TICK_S)
                continue
            entry = owner.entries.get(key) or self._load(owner, key)
            waiting: KeyUse[Entry] = KeyUse()
            entry.uses.add(waiting)  # so that the entry stays during the wait
            try:
                await self._wait_until_ready(entry, deadline)
            finally:
                entry.uses.remove(waiting)
            if entry.phase is Phase.LIVE:
                return entry

    def _load(self, owner: OpenShard, key: str) -> Entry:
        if self.health.refuses_loads:
            raise Unavailable(f"the store is failing: {self.health.health().error}")
        # A job may still have the dropped value, and must share it with the new uses.
        dropped = owner.dropped.get(key)
        entry = dropped or Entry(owner, key)
        self.memory.add(entry)
        self.loader.start(entry, was_dropped=dropped is not None)
        return entry

    async def _wait_until_ready(self, entry: Entry, deadline: float) -> None:
        """Wait until the entry is live, or has been replaced."""
        if entry.phase is Phase.DELETING:
            deleted = self.saver.request(entry)
            await asyncio.wait({deleted}, timeout=deadline - self.loop.time())
            if deleted.cancel():
                raise Unavailable(f"key {entry.key!r} is being deleted") from entry.error
        if entry.phase in _READING:
            await self._wait_for_read(entry, deadline)
        if entry.uses.pause is not None:
            await entry.uses.pause.wait()

    async def _wait_for_read(self, entry: Entry, deadline: float) -> None:
        outcome = self.loader.outcome(entry)
        await asyncio.wait({outcome}, timeout=deadline - self.loop.time())
        if not outcome.done():
            timeout = load_timeout(entry.key, self.limits.timeout_s)
            self.health.record_failure(entry.key, timeout, is_load=True)
            raise timeout
        # A deletion ends a comparison, but the uses that waited for it can go on.
        if (error := outcome.result()) is not None and entry.phase is not Phase.DELETING:
            raise error

    # Calls of a use

    async def save(self, use: KeyUse[Entry]) -> None:
        """Wait until the store has the current value of the use's key."""
        entry = self._loaded_entry(use)
        if entry.phase is Phase.DELETING:
            raise Misdirected(f"key {entry.key!r} is being deleted")
        with self._awaiting([use]):
            await self._wait_for_write(entry, "saved")
        if entry.phase is Phase.ENDED:  # since the write; later changes would be lost
            use.interrupt()

    async def delete(self, use: KeyUse[Entry]) -> None:
        """Wait until the store has removed the use's key."""
        if not self.backend.abilities.deletes:
            raise TypeError("pass a `delete` function to Stored to delete keys")
        if use.entry.is_deleted:
            return
        entry, uses = self._loaded_entry(use), self._uses_of_task(use)
        with self._awaiting(uses):
            self.loader.cancel(entry, Misdirected(f"key {entry.key!r} is being deleted"))
            if self._loaded_entry(use).phase is Phase.LIVE:
                self.saver.delete(entry)
            await self._wait_for_write(entry, "deleted")
        for other in uses:
            if other.mirror is not None:
                other.mirror.pop("shard_state", None)
        if self.backend.abilities.has_default:
            with contextlib.suppress(Exception):  # the key is deleted, even if it cannot be loaded
                await self._move_uses(entry, uses)

    async def reload(self, use: KeyUse[Entry]) -> None:
        """Give the use the store's value, if someone else has changed that."""
        entry, uses = use.entry, self._uses_of_task(use)
        deadline = self.loop.time() + self.limits.timeout_s
        with self._awaiting(uses):
            if entry.phase is Phase.CHECKING:  # that read may be older than the edit
                await self._wait_for_read(entry, deadline)
            if entry.phase is Phase.DROPPED:
                self.memory.add(entry)
            if entry.phase is Phase.LIVE:
                self.loader.start(entry)
            if entry.phase is Phase.CHECKING:
                await self._wait_for_read(entry, deadline)
            if entry.phase in {Phase.DELETING, Phase.ENDED}:
                await self._move_uses(entry, uses)

    def _loaded_entry(self, use: KeyUse[Entry]) -> Entry:
        entry = use.entry
        if entry.phase is Phase.ENDED and entry.error is not None:
            raise entry.error
        if entry.phase is Phase.DROPPED:
            self.memory.add(entry)
        return entry

    def _uses_of_task(self, use: KeyUse[Entry]) -> list[KeyUse[Entry]]:
        """Return the use, and the uses of its key that enclose it."""
        task = asyncio.current_task()
        return [use, *(one for one in use.entry.uses if one.task is task and one is not use)]

    @contextlib.contextmanager
    def _awaiting(self, uses: list[KeyUse[Entry]]) -> Iterator[None]:
        """During the block, no snapshot waits for the uses, and they are not cancelled."""
        were_short = [use for use in uses if use.is_short]
        for use in uses:
            use.calls_awaited += 1
            use.entry.uses.set_short(use, is_short=False)
        try:
            yield
        finally:
            for use in uses:
                use.calls_awaited -= 1
            for use in were_short:
                if use.task is not None:
                    use.entry.uses.set_short(use, is_short=True)

    async def _wait_for_write(self, entry: Entry, verb: str) -> None:
        waiter = self.saver.request(entry)
        try:
            async with asyncio.timeout(self.limits.timeout_s):
                error = await waiter
        except TimeoutError:
            raise OutcomeUnknown(
                f"key {entry.key!r} was not {verb} within {self.limits.timeout_s:g} s; the change"
                " stays in memory, and its save is retried"
            ) from entry.error
        if error is not None:
            raise error

    async def _move_uses(self, old: Entry, uses: list[KeyUse[Entry]]) -> None:
        entry = await self._wait_for_entry(old.owner.shard, old.key)
        for use in uses:
            old.uses.remove(use)
            use.entry = entry
            if use.task is not None:
                self._attach(use, entry)
            if use.mirror is not None:
                use.mirror.update(shard=self.memory.handle_of(entry), shard_state=entry.value)

    # Shards

    def open_shard(
        self, shard: Shard, *, ends_when_idle: bool, shard_of: Callable[[str], str] | None
    ) -> None:
        """Let the shard's keys be used."""
        if shard in self.shards:
            raise RuntimeError(f"shard {shard.key!r} is already open; open it once, when it starts")
        owner = OpenShard(shard, ends_when_idle, shard_of, LateSaves(shard.activity))
        self.shards[shard] = owner
        self.memory.end_if_empty(owner, self.limits.idle_s)

    async def close_shard(self, shard: Shard) -> None:
        """Save and drop the shard's keys. Raises `OutcomeUnknown` if some were not saved."""
        try:
            await Stop(self.shards[shard], self.memory, self.loader, self.limits).run()
        finally:
            del self.shards[shard]
            self._close_if_unused()
