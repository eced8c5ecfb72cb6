"""Connects the parts of a `Stored` on one event loop, and gives each use its key's `Entry`.

A use begins at once if its key is live. Otherwise it waits, for at most `timeout_s`, for room in
memory, for a deletion, for a load or a comparison, and for the trial of a refused value. If the
entry ends meanwhile, the use starts over with a new one.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from shard_coordinator.errors import FencedOut, Unavailable
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored.backends import Backend, Limits, UnsavableError, start_task
from shard_coordinator.stored.charges import Charges
from shard_coordinator.stored.deadlines import TIMED_OUT, Waiter
from shard_coordinator.stored.entries import Entry, OpenShard, Phase
from shard_coordinator.stored.health import InferredHealth, ProbedHealth
from shard_coordinator.stored.late_saves import LateSaves
from shard_coordinator.stored.loader import Loader, load_timeout
from shard_coordinator.stored.memory import Memory
from shard_coordinator.stored.reports import store_reports
from shard_coordinator.stored.saver import TICK_S
from shard_coordinator.stored.stop import Stop
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.wire.traffic import Traffic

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
        self._runs_by_name: Final[dict[tuple[str, str], OpenShard]] = {}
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

    def mark_reported(self) -> None:
        """Record that heartbeats have the age of the oldest unsaved change."""
        self.saver.is_age_reported = True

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
            self.saver.retry_invalid()
            await self.memory.tick()

    # Uses

    async def begin(self, shard: Shard, key: str, use: KeyUse[Entry]) -> None:
        """Attach the use to the key's entry, once that is loaded and may be used."""
        entry = _ready_entry(self.admitting(shard), key, use)
        if entry is None:
            entry = await self._wait_for_entry(shard, key)
        if self.saver.refuses(entry, is_read=use.is_read):
            raise not_saved(entry.key) from entry.error
        self._begin_on(entry, use)

    def begin_at_once(self, shard: Shard, key: str, use: KeyUse[Entry]) -> bool:
        """Like `begin`, if the value is readable and nothing can delay or refuse the use."""
        run = self.shards.get(shard)
        if run is None or run.is_closing or run.fenced_below:
            return False
        entry = _ready_entry(run, key, use)
        if entry is None or not entry.is_readable:
            return False
        if entry in self.saver.unsaved and self.saver.refuses(entry, is_read=use.is_read):
            return False
        self._begin_on(entry, use)
        return True

    def _begin_on(self, entry: Entry, use: KeyUse[Entry]) -> None:
        if use.is_changing and not use.may_confirm and entry.numbers.expects_unawaited_changes:
            self.saver.rule_out_unawaited(entry)
        use.task = asyncio.current_task()
        self._attach(use, entry)

    def write_before_read(self, shard: Shard, key: str) -> Waiter | None:
        """Return a waiter for the key's current write, if a read's response would wait for it."""
        run, saver = self.shards.get(shard), self.saver
        entry = None if run is None else run.entries.get(key)
        if entry is None or entry.pending is None or self.limits.show_unsaved:
            return None
        return saver.wait_for_pending(entry) if saver.is_awaited(entry) else None

    def _attach(self, use: KeyUse[Entry], entry: Entry) -> None:
        use.entry, use.known_error = entry, None
        use.began_after = use.saved_after = entry.numbers.queued
        if use.is_own and not entry.is_own:
            entry.mark_own()
        entry.uses.begin(use)
        self.saver.record_use(entry)

    def end(self, use: KeyUse[Entry]) -> None:
        """Record the end of a use."""
        use.task = use.request_state = None
        entry = use.entry
        if use.may_confirm and not use.has_waited:
            entry.numbers.expect_unawaited()
        entry.uses.remove(use)
        if entry.uses.holder is not None:  # the key stays in use
            return
        self.memory.touch(entry)
        if entry.uses or entry.phase is not Phase.LIVE:
            return
        if not entry.is_readable:
            self.memory.drop_if_saved(entry)  # the next use reads the row, which may be repaired
        elif isinstance(entry.error, UnsavableError):
            self.saver.check(entry)  # so that the next use does not build on a value that is lost

    async def move_to_new_entry(self, uses: list[KeyUse[Entry]]) -> None:
        """Load the key of these uses again, because their entry has ended or is being deleted."""
        old = uses[0].entry
        entry = await self._wait_for_entry(old.run.shard, old.key)
        for use in uses:
            old.uses.remove(use)
            use.entry = entry
            if use.task is not None:
                self._attach(use, entry)
            self.fill_request_state(use)

    def fill_request_state(self, use: KeyUse[Entry]) -> None:
        """Give the use's request, if it has one, the entry's handle and value."""
        if use.request_state is None:
            return
        entry, handle = use.entry, self.memory.handle_of(use.entry)
        use.request_state.update(shard=handle, shard_state=entry.value)
        if not entry.is_readable:
            use.request_state.pop("shard_state", None)

    def admitting(self, shard: Shard) -> OpenShard:
        """Return the record of a shard that admits new uses."""
        run = self.shards.get(shard)
        if run is None or run.is_closing:
            raise refusal(f"shard {shard.key!r} is stopping, or was not opened")
        if shard.epoch < run.fenced_below:
            text = f"shard {shard.key!r} has a newer owner"
            raise FencedOut(text, epoch=shard.epoch, highest=run.fenced_below)
        return run

    async def _wait_for_entry(self, shard: Shard, key: str) -> Entry:
        deadline = self.loop.time() + self.limits.timeout_s
        while True:
            run = self.admitting(shard)
            if key not in run.entries and self.memory.is_full:
                if self.saver.queue.is_failing or self.loop.time() >= deadline:
                    count = len(self.saver.unsaved)
                    raise Unavailable(f"{count} keys have changes that are not saved")
                await asyncio.sleep(TICK_S)
                continue
            entry = run.entries.get(key) or self._load(run, key)
            waiting: KeyUse[Entry] = KeyUse()
            entry.uses.add(waiting)  # so that the entry stays during the wait
            try:
                await self._wait_until_ready(entry, deadline)
            finally:
                entry.uses.remove(waiting)
            if entry.phase is Phase.LIVE:
                return entry

    def _load(self, run: OpenShard, key: str) -> Entry:
        if self.health.refuses_loads:
            raise Unavailable(f"the store is failing: {self.health.health().error}")
        # A block may still have the dropped value, and must share it with the new uses.
        dropped = run.dropped.get(key)
        entry = dropped or Entry(run, key)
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
        while entry.awaits_trial and entry.phase is Phase.LIVE:
            if self.loop.time() >= deadline:
                raise Unavailable(f"key {entry.key!r} has a refused change") from entry.error
            await asyncio.sleep(TICK_S)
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

    # Outside edits

    async def compare_with_store(self, entry: Entry) -> None:
        """End the entry if someone else has changed its key before this call."""
        deadline = self.loop.time() + self.limits.timeout_s
        if entry.phase in _READING:  # that read may be older than the edit, so it does not count
            await self._wait_for_read(entry, deadline)
        await self._compare(entry, deadline)

    async def _compare(self, entry: Entry, deadline: float) -> None:
        self.memory.revive_if_dropped(entry)
        if entry.phase is Phase.LIVE:
            self.loader.start(entry)
        elif entry.phase is not Phase.CHECKING:  # otherwise, another caller has just begun a read
            return
        await self._wait_for_read(entry, deadline)

    async def refresh(self, run: OpenShard, key: str) -> None:
        """Discard an outdated copy of a key that other shards can write too.

        Only a read or a write that begins after this call shows that the copy is current. An
        earlier write may have been committed and replaced already, with its result still on its
        way. A later write saves the read: it fails for an outdated copy, and the block awaits it.
        """
        entry = run.entries.get(key)
        if entry is None or entry.awaits_trial or self.saver.is_overdue(entry):
            return  # `begin` loads it, waits or refuses
        try:
            await self._refresh(entry)
        except Exception as error:
            if isinstance(error, Unavailable) or entry.phase is Phase.ENDED:
                raise
            raise Unavailable(f"key {key!r} could not be read again") from error

    async def _refresh(self, entry: Entry) -> None:
        deadline = self.loop.time() + self.limits.timeout_s
        if entry.pending is not None:
            if await self.saver.wait_for_pending(entry) is TIMED_OUT:
                raise not_saved(entry.key) from entry.error
        elif entry.phase in _READING:
            await self._wait_for_read(entry, deadline)
        if entry.pending is None:
            await self._compare(entry, deadline)

    # Shards

    def holds(self, namespace: str, shard: str, key: str) -> bool:
        """Whether that shard is open here, and has the key in memory as its own."""
        run = self._runs_by_name.get((namespace, shard))
        return run is not None and key in run.entries and run.entries[key].is_own

    def open_shard(
        self,
        shard: Shard,
        *,
        ends_when_idle: bool,
        shard_of: Callable[[str], str] | None,
        shard_count: int | None,
    ) -> None:
        """Let the shard's keys be used."""
        if shard in self.shards:
            raise RuntimeError(f"shard {shard.key!r} is already open; open it once, when it starts")
        is_only_shard = shard_count == 1
        late_saves = LateSaves(shard.activity)
        run = OpenShard(shard, ends_when_idle, shard_of, is_only_shard, late_saves, Charges(shard))
        self.shards[shard] = self._runs_by_name[shard.namespace, shard.key] = run
        shard.activity.flushes[self] = lambda: self.saver.flush(run)
        if (reports := store_reports(shard)) is not None:
            reports.add_explanation(shard, self._explain_unsaved)
        self.memory.end_if_empty(run, self.limits.idle_s)

    def _explain_unsaved(self, shard: Shard) -> str:
        return self.saver.explain_unsaved(self.shards[shard])

    async def close_shard(self, shard: Shard) -> None:
        """Save and drop the shard's keys. Raises `OutcomeUnknown` if some were not saved."""
        shard.activity.flushes.pop(self, None)
        try:
            await Stop(self.shards[shard], self.memory, self.loader, self.limits).run()
        finally:
            self._forget_shard(shard)

    def discard_shard(self, shard: Shard) -> None:
        """Drop the shard's keys without saving them, because a test has killed its executor."""
        Stop(self.shards[shard], self.memory, self.loader, self.limits).end_keys()
        self._forget_shard(shard)

    def _forget_shard(self, shard: Shard) -> None:
        if (reports := store_reports(shard)) is not None:
            reports.remove_explanation(shard, self._explain_unsaved)
        name = (shard.namespace, shard.key)
        if self.shards.pop(shard) is self._runs_by_name.get(name):
            del self._runs_by_name[name]
        self._close_if_unused()


def _ready_entry(run: OpenShard, key: str, use: KeyUse[Entry]) -> Entry | None:
    """Return the key's entry, unless the use must wait for it."""
    run.charges.find_recorder()
    entry = run.entries.get(key)
    if entry is None or entry.phase is not Phase.LIVE or entry.awaits_trial:
        return None
    return None if entry.uses.pause is not None and entry.uses.pauses(use) else entry


def not_saved(key: str) -> Unavailable:
    """Return the error for a use that cannot begin, because its key's save is overdue."""
    return Unavailable(f"key {key!r} has changes that are not saved")
