"""Saves the keys of a shard that stops."""

import asyncio
from typing import Final

from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.errors import OutcomeUnknown
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored.backends import Limits, UnsavableError
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.entries import Entry, OpenShard
from shard_coordinator.stored.loader import Loader
from shard_coordinator.stored.memory import Memory, SnapshotPacer
from shard_coordinator.stored.saver import TICK_S, unsaved_reason

STOP_S: Final = 120.0  # how long a stop retries its saves
_LEASE_FOR_SAVES_S: Final = 1.0  # a stop does not spend the end of the lease on waiting for uses
_PASSES_MAX: Final = 3  # a block that the stop cannot end may change a key during each save
_POLL_S: Final = 0.01
_KEYS_NAMED_MAX: Final = 10


class Stop:
    """The end of one run of a shard."""

    def __init__(self, run: OpenShard, memory: Memory, loader: Loader, limits: Limits) -> None:
        self._run: Final = run
        self._memory: Final = memory
        self._saver: Final = memory.saver
        self._loader: Final = loader
        self._timeout_s: Final = limits.timeout_s
        self._loop: Final = asyncio.get_running_loop()
        self._began_at: Final = self._loop.time()
        self._stopped: Final = refusal(f"shard {run.shard.key!r} has stopped")

    async def run(self) -> None:
        """Save the keys, and end them. Raises `OutcomeUnknown` if some were not saved."""
        run = self._run
        run.is_closing = True
        if run.end_timer is not None:
            run.end_timer.cancel()
        run.shard.activity.saves += 1
        try:
            await self._wait_for_uses()
            for entry in list(run.entries.values()):
                self._loader.cancel(entry, self._stopped)
            await self._save_all()
        finally:
            run.shard.activity.saves -= 1
            self._saver.report_end_of_retries(run)
            self.end_keys()

    def end_keys(self) -> None:
        """End the keys, whether or not they are saved."""
        for entry in [*self._run.entries.values(), *self._run.dropped.values()]:
            self._memory.end(entry, self._stopped)
            self._loader.cancel(entry, self._stopped)

    async def _wait_for_uses(self) -> None:
        # A cancelled stop may have little time left.
        deadline = self._began_at + (0.0 if is_cancelling() else self._timeout_s)
        while used := [entry for entry in self._run.entries.values() if entry.uses]:
            is_lease_ending = self._run.shard.lease_left_s <= _LEASE_FOR_SAVES_S
            if is_lease_ending or self._loop.time() >= deadline:
                for entry in used:
                    entry.uses.interrupt()
                await asyncio.sleep(_POLL_S)  # for their `finally` blocks
                return
            await asyncio.sleep(_POLL_S)

    async def _save_all(self) -> None:
        self._memory.watch_blocks()
        entries = list(self._run.entries.values())
        for _ in range(_PASSES_MAX):
            began_at = self._loop.time()
            await self._save(entries)
            self._memory.watch_blocks()
            entries = [
                entry
                for entry in self._run.entries.values()
                if self._memory.was_used_since(entry, began_at) and self._saver.differs(entry)
            ]
            if not entries:
                return
        raise _not_saved(entries, RuntimeError("a block keeps changing the key"))

    async def _save(self, entries: list[Entry]) -> None:
        waiters: dict[Entry, Waiter] = {}
        pacer, unsaved = SnapshotPacer(), []
        for entry in entries:
            self._saver.check(entry)
            if entry in self._saver.unsaved:
                waiters[entry] = self._saver.request(entry)
            elif isinstance(entry.error, UnsavableError):
                unsaved.append(entry)
            if pacer.is_due(entry):
                await asyncio.sleep(0)
        pending = set(waiters.values())
        while pending and self._has_time():
            _, pending = await asyncio.wait(pending, timeout=TICK_S)
            self._saver.queue.tick()  # the cache's own task is cancelled when `asyncio.run` ends
        unsaved += [entry for entry, saved in waiters.items() if not saved.done() or saved.result()]
        if unsaved:
            cause = unsaved_reason(unsaved[0])
            raise _not_saved(unsaved, cause) from cause

    def _has_time(self) -> bool:
        waited_s = self._loop.time() - self._began_at
        # Each stop cancels a shard's task, but only a forced exit also lets the lease end.
        is_forced = is_cancelling() and not self._run.shard.lease_left_s
        return waited_s < (self._timeout_s if is_forced else self._timeout_s + STOP_S)


def _not_saved(entries: list[Entry], cause: Exception) -> OutcomeUnknown:
    keys = [entry.key for entry in entries[:_KEYS_NAMED_MAX]]
    text = f"{len(entries)} changed keys were not saved, such as {keys}"
    return OutcomeUnknown(f"{text}: {error_text(cause)}")
