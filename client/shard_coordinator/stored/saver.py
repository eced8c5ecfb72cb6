"""Finds the keys that have changed, writes them, and tells those who wait for that.

A change is found by comparing a new snapshot with the last one. That happens some time after a use,
or when someone waits for the save. All who wait for a key share one snapshot and one write.

A change takes these steps. An entry can be at several, because it can change again during a write.

1. A use makes a snapshot due: `_due`. An idle key of an executor's `state` is `resting` instead.
2. `check` takes the snapshot. During a write or a comparison it cannot: `_postponed`.
3. A snapshot that differs from the store's becomes the entry's `pending`: `unsaved` and `queue`.
4. The store confirms the write, and the entry leaves `unsaved`. A failed write is queued again.

A write confirms only the changes in its snapshot. Whoever requests a save therefore waits first for
a new snapshot, and then for the write of that one. Whoever has only seen their changes joins them.
"""

import asyncio
import functools
import logging
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Final

from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.errors import FencedOut, LeaseLost, Refused
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored.backends import Backend, Limits, UnsavableError
from shard_coordinator.stored.deadlines import TIMED_OUT, Deadlines, Waiter
from shard_coordinator.stored.entries import DELETION, Entry, OpenShard, Phase
from shard_coordinator.stored.health import HealthTracker
from shard_coordinator.stored.late_saves import SlowWrites
from shard_coordinator.stored.resting import RestingKeys
from shard_coordinator.stored.uses import PAUSE_S
from shard_coordinator.stored.write_queue import WriteQueue

_log: Final = logging.getLogger("shard_coordinator.stored")

TICK_S: Final = 0.1
_WRITE_S: Final = 0.1  # the part of `save_within_s` that is left for the write
_LATE_S: Final = 1.0  # a move waits for a save that has taken so long
_REPAIR_S: Final = 0.5  # for a running use to remove what cannot be serialised
_SMALL_BYTES: Final = 8 << 10
_LOG_INTERVAL_S: Final = 5.0
_REPORT_INTERVAL_S: Final = 60.0  # per shard
_LOSS: Final = "changes_lost shard=%r key=%r error=%s"
_RESUMING: Final = (Phase.LIVE, Phase.CHECKING, Phase.DELETING)


class Saver:
    """Saves the entries of one cache."""

    def __init__(
        self,
        backend: Backend,
        limits: Limits,
        health: HealthTracker,
        *,
        on_change: Callable[[Entry], None],
        on_end: Callable[[Entry, Exception], None],
        has_block: Callable[[Entry], bool],
    ) -> None:
        self.queue: Final = WriteQueue(backend.abilities, self._write)
        self.deadlines: Final = Deadlines(limits.timeout_s)
        self.slow_writes: Final = SlowWrites()
        self.is_age_reported = False
        """Whether heartbeats have the age of the oldest unsaved change."""
        self._backend: Final = backend
        self._limits: Final = limits
        self._health: Final = health
        self._on_change: Final = on_change
        self._on_end: Final = on_end
        self._has_block: Final = has_block
        self._loop: Final = asyncio.get_running_loop()
        self._delay_s: Final = max(0.0, limits.save_within_s - TICK_S - PAUSE_S - _WRITE_S)
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)

        # The entries whose changes are looked for. `forget` removes an entry from each of these.
        self._due: Final[OrderedDict[Entry, float]] = OrderedDict()
        """When each entry's next snapshot is due, earliest first."""
        self.resting: Final = RestingKeys(self._delay_s)
        self._used: Final[dict[Entry, bool]] = {}
        """User code has had the value since its last snapshot, or had it during that snapshot.
        The flag says whether it last had it in a request or block, which the shard has counted."""
        self._postponed: Final[set[Entry]] = set()
        """A snapshot fell due during a write or a comparison. `resume` takes it afterwards."""
        self._invalid_since: Final[dict[Entry, float]] = {}
        """Since when every snapshot has failed. These entries are also in `unsaved`."""
        self.unsaved: Final[dict[Entry, float]] = {}
        """When the oldest unsaved change of each entry was found, oldest first. An entry is here
        while it has a pending snapshot or is in `_invalid_since`."""
        self._unawaited_since: Final[dict[Entry, float]] = {}
        """The same for the changes that nobody has waited for, such as a WebSocket's."""

        # Those who wait. Each waiter is in one list at a time, and `forget` resolves them all.
        self._await_snapshot: Final[dict[Entry, list[Waiter]]] = {}
        """Their changes may be in no snapshot yet. The next one moves them to `_await_write`."""
        self._responses: Final[dict[Entry, list[Waiter]]] = {}
        """The same, but these need no write of an unchanged value, and wait for a repair."""
        self._await_write: Final[dict[Entry, list[Waiter]]] = {}
        """Their changes are in the entry's pending snapshot."""
        self._await_deletion: Final[dict[Entry, list[Waiter]]] = {}
        """They wait until the store confirms or refuses the deletion."""

        self._requested: list[Entry] = []
        """They have got their first waiter in this iteration of the event loop."""
        self._abandoned: Final[set[Entry]] = set()
        """Forgotten entries whose write still runs. A load of the same key must wait for it."""

    def watch(self, entry: Entry) -> None:
        """Look for a change in time for `save_within_s`."""
        if entry not in self._due:
            self._due[entry] = self._loop.time() + self._delay_s

    def record_use(self, entry: Entry, *, is_counted: bool = True) -> None:
        """Watch a key that user code has, also for changes that its snapshot would leave out."""
        self._used[entry] = is_counted
        if entry not in self._due:
            self.watch(entry)

    def is_watched(self, entry: Entry) -> bool:
        """Whether a snapshot is scheduled."""
        return entry in self._due

    def unsaved_s(self, entry: Entry) -> float:
        """Return the age of the entry's oldest unsaved change, or 0 if none was found."""
        since = self.unsaved.get(entry)
        return 0.0 if since is None else self._loop.time() - since

    def is_overdue(self, entry: Entry) -> bool:
        """Whether a change has been unsaved for `timeout_s`."""
        return self.unsaved_s(entry) >= self._limits.timeout_s

    def refuses(self, entry: Entry, *, is_read: bool) -> bool:
        """Whether a new use must fail, so that no more changes pile up behind an overdue one.

        Reads that may show it go on, unless the key also gets changes that nobody waits for. Those
        may be theirs.
        """
        since = (self._unawaited_since if is_read else self.unsaved).get(entry)
        return since is not None and self._loop.time() - since >= self._limits.timeout_s

    def may_be_overwritten(self, entry: Entry) -> bool:
        """Whether a write could change what a load of the key would read now."""
        name = entry.run.shard.key, entry.key
        is_abandoned = any((e.run.shard.key, e.key) == name for e in self._abandoned)
        return is_abandoned or (entry.pending is not None and entry.phase is not Phase.ENDED)

    def forget(self, entry: Entry) -> None:
        """Stop saving an entry that was dropped or has ended, and tell those who wait."""
        self._due.pop(entry, None)
        self.resting.discard(entry)
        self._used.pop(entry, None)
        self._postponed.discard(entry)
        self._invalid_since.pop(entry, None)
        self.unsaved.pop(entry, None)
        self._unawaited_since.pop(entry, None)
        entry.run.late_saves.discard(entry)
        self._resolve_all(entry, entry.error)
        if entry.is_writing:
            self._abandoned.add(entry)

    def _resolve_all(self, entry: Entry, error: Exception | None) -> None:
        for waiters in (
            self._await_write,
            self._await_snapshot,
            self._responses,
            self._await_deletion,
        ):
            _resolve(waiters, entry, error)

    # Snapshots

    def check_due(self, count_max: int, bytes_max: int) -> bool:
        """Take some of the snapshots that are due. Return whether more may be."""
        now = self._loop.time()
        while count_max > 0 and bytes_max > 0:
            entry = next(iter(self._due), None)
            if entry is None or self._due[entry] >= now:
                return False
            del self._due[entry]
            self.check_in_background(entry)
            count_max, bytes_max = count_max - 1, bytes_max - entry.size
        return True

    def check_in_background(self, entry: Entry) -> None:
        """Take a snapshot for which nobody waits, and plan the next."""
        if not self.resting.try_add(entry) and entry.uses:
            self.watch(entry)
        self._check_when_quiet(entry)

    def request(self, entry: Entry) -> Waiter:
        """Save the entry now. The result is None once it is saved or deleted, or else the error."""
        return self._add_waiter(self._await_snapshot, entry)

    def request_for_response(self, entry: Entry) -> Waiter:
        """Like `request`, but only if the entry has changed, and between changing uses."""
        return self._add_waiter(self._responses, entry)

    def is_awaited(self, entry: Entry) -> bool:
        """Whether the value may have an unsaved change for which someone waits, or has waited.

        A waiter that has timed out or was cancelled stays in its list until the write is confirmed.
        """
        return (
            entry in self._await_write or entry in self._responses or entry in self._await_snapshot
        )

    def _last_waiters(self, entry: Entry) -> list[Waiter] | None:
        before_snapshot = self._responses.get(entry) or self._await_snapshot.get(entry)
        return before_snapshot or self._await_write.get(entry)

    def join(self, entry: Entry) -> Waiter:
        """Wait with those who already wait. That causes no snapshot and no write."""
        waiter: Waiter = self._loop.create_future()
        if (waiters := self._last_waiters(entry)) is None:
            waiter.set_result(None)
        else:
            waiters.append(waiter)
        return waiter

    def wait_for_pending(self, entry: Entry) -> Waiter:
        """Wait for the write of the entry's pending snapshot, at most for `timeout_s`."""
        waiter: Waiter = self._loop.create_future()
        if self.is_overdue(entry):
            waiter.set_result(TIMED_OUT)
        else:
            self._await_write.setdefault(entry, []).append(waiter)
            self.deadlines.add(waiter)
        return waiter

    def rule_out_unawaited(self, entry: Entry) -> None:
        """See whether earlier uses have only read a small value, before a new one changes it.

        Afterwards, no snapshot could tell their changes from those of the new use.
        """
        if not entry.uses and entry.size <= _SMALL_BYTES and not self.differs(entry):
            entry.numbers.record_unchanged()

    def check_at_once(self, entry: Entry) -> None:
        """Take a small value's snapshot for its waiters now, without sharing it with later ones.

        If nothing has changed, they need not be suspended, which costs more than the snapshot.
        """
        if entry.size <= _SMALL_BYTES and entry not in self.unsaved:
            self._check_for_waiters(entry)

    def _add_waiter(self, waiters: dict[Entry, list[Waiter]], entry: Entry) -> Waiter:
        waiter: Waiter = self._loop.create_future()
        self.queue.has_new_waiter = True
        if entry in waiters:
            waiters[entry].append(waiter)
            return waiter
        waiters[entry] = [waiter]
        if not self._requested:
            self._loop.call_soon(self._check_requested)
        self._requested.append(entry)
        return waiter

    def _check_requested(self) -> None:
        entries, self._requested = self._requested, []
        for entry in entries:
            self._check_for_waiters(entry)

    def flush(self, run: OpenShard) -> bool:
        """Save the shard's changes now, and return whether it has any.

        A move waits for them, as it does for late saves. The shard of a single key is cheap enough
        to search also for a change outside any use.
        """
        has_changes = False
        for entry in list(run.entries.values()):
            is_watched = entry in self._due or entry in self._postponed or entry in self.unsaved
            may_differ = is_watched or entry in self.resting or len(run.entries) == 1
            if may_differ and entry.phase in _RESUMING and self.differs(entry):
                run.late_saves.add(entry)
                self.request(entry)
                has_changes = True
        return has_changes

    def delete(self, entry: Entry) -> Waiter:
        """Delete the key. The result is None once it is deleted, or else the error."""
        waiter: Waiter = self._loop.create_future()
        self._await_deletion.setdefault(entry, []).append(waiter)
        if entry.phase is Phase.LIVE:
            entry.begin_delete()
            self._await_next_snapshot(entry)
            self.check(entry)
        return waiter

    def _await_next_snapshot(self, entry: Entry) -> None:
        """Make those who wait for the pending write wait for the one after it."""
        if waiters := self._await_write.pop(entry, None):
            self._await_snapshot.setdefault(entry, []).extend(waiters)

    def resume(self, entry: Entry) -> None:
        """Take the snapshots that had to wait for a write or a comparison."""
        if entry in self._postponed:
            self._check_when_quiet(entry)
        self._check_for_waiters(entry)

    def _check_for_waiters(self, entry: Entry) -> None:
        if not entry.takes_snapshots:
            return
        if entry not in self._await_snapshot:
            if entry in self._responses:
                self._check_for_responses(entry)
        elif entry.uses.has_threads:  # a thread may be anywhere, while tasks are at an `await`
            self._check_when_quiet(entry)
        else:
            self.check(entry)

    def _check_for_responses(self, entry: Entry) -> None:
        if entry.uses.is_quiet(for_response=True) or entry.phase is Phase.DELETING:
            self.check(entry)
        elif not self.differs(entry):
            _resolve(self._responses, entry, None)
        elif entry.uses.pause is None:
            entry.uses.pause_until_quiet(functools.partial(self.check, entry), for_response=True)

    def _check_when_quiet(self, entry: Entry) -> None:
        """Take a snapshot between uses, so that it has all of a request's changes or none."""
        if entry.uses.is_quiet() or not entry.takes_snapshots or entry.phase is Phase.DELETING:
            self.check(entry)
        elif entry.uses.pause is None and (entry in self._await_snapshot or self.differs(entry)):
            entry.uses.pause_until_quiet(functools.partial(self.check, entry), for_response=False)

    def differs(self, entry: Entry) -> bool:
        """Whether the value of a loaded entry may have a change that is not saved."""
        if entry in self.unsaved or (entry.notes is not None and entry.notes.unsaved):
            return True
        try:
            return entry.run.charges.call(Entry.snapshot, entry) != entry.saved
        except Exception:  # noqa: BLE001 - `check` reports it if it lasts
            return True

    def check(self, entry: Entry) -> None:
        """Take a snapshot, and queue it unless the store has it."""
        if not entry.takes_snapshots:
            if entry.phase in _RESUMING:
                self._postponed.add(entry)
            return
        self._postponed.discard(entry)
        is_counted = self._used.get(entry, False)
        try:
            snapshot = entry.run.charges.call(self._snapshot, entry)
        except Exception as error:  # noqa: BLE001 - user data
            self._reject_value(entry, error)
            return
        self._invalid_since.pop(entry, None)
        callers, waiters = self._await_snapshot.pop(entry, None), self._responses.pop(entry, None)
        waiters = callers + (waiters or []) if callers else waiters
        if waiters and (earlier := self._await_write.setdefault(entry, waiters)) is not waiters:
            self._await_write[entry] = [one for one in earlier if not one.done()] + waiters
        if snapshot == (entry.saved if entry.pending is None else entry.pending):
            entry.numbers.record_unchanged()
        elif not (waiters or entry.uses.will_wait or snapshot == DELETION):
            entry.numbers.expect_unawaited()
            self.resting.is_allowed &= entry.uses.holder is None
        if not entry.needs_write(snapshot, is_awaited=bool(callers)):
            entry.set_error(None)
            self._mark_saved(entry)
        elif snapshot != entry.pending or entry.has_unqueued_notes:
            is_queued = entry.pending is not None
            entry.queue(snapshot)
            now = self._loop.time()
            self.unsaved.setdefault(entry, now)
            if not waiters:
                self._unawaited_since.setdefault(entry, now)
            self.watch(entry)  # whatever changed it may continue
            self._on_change(entry)
            if not is_counted:  # or the shard's idle time would begin again at the save
                entry.run.shard.activity.note_state_change()
            if not is_queued:
                self.queue.add(entry)

    def _snapshot(self, entry: Entry) -> bytes:
        if entry.phase is Phase.DELETING:
            return DELETION
        snapshot = entry.snapshot()
        if not entry.is_readable:
            return snapshot
        is_new = snapshot != (entry.pending or entry.saved)
        is_awaited = entry in self._await_snapshot
        if is_new or is_awaited or entry in self._invalid_since:
            entry.codec.check(entry.value, snapshot)
        elif entry in self._used:
            entry.codec.check_unchanged(entry.value, snapshot)
        if not entry.uses.is_running:
            self._used.pop(entry, None)
        return snapshot

    def _reject_value(self, entry: Entry, cause: Exception) -> None:
        """Give up a value that cannot be serialised, unless something may still repair it."""
        error, now = UnsavableError(entry.key, cause), self._loop.time()
        if type(cause) is RuntimeError:  # a thread changed a dict during the snapshot
            patience_s = self._limits.timeout_s
        else:
            patience_s = _REPAIR_S if entry.uses.may_repair else 0.0
        is_expired = now - self._invalid_since.setdefault(entry, now) >= patience_s
        if is_expired and entry.pending is None:
            self.lose(entry, error)
            return
        entry.set_error(error)
        self.unsaved.setdefault(entry, now)
        self.watch(entry)
        _resolve(self._await_snapshot, entry, error)

    def _mark_saved(self, entry: Entry) -> None:
        if entry not in self._invalid_since:
            self.unsaved.pop(entry, None)
        self._unawaited_since.pop(entry, None)
        entry.run.late_saves.discard(entry)
        _resolve(self._await_write, entry, None)

    # Writes

    async def _write(self, batch: list[Entry]) -> bool:
        entries = [entry for entry in batch if self._may_write(entry)]
        if not entries:
            return False
        snapshots = [(entry, entry.begin_write()) for entry in entries]
        try:
            errors = await self._backend.write(snapshots)
        except asyncio.CancelledError:
            self._retry(dict.fromkeys(entries, RuntimeError("the save was cancelled")))
            if is_cancelling():
                raise
            return False
        except Exception as error:  # noqa: BLE001 - the store's own
            self._retry(dict.fromkeys(entries, error))
            return False
        for entry in entries:
            if entry not in errors:
                self._confirm(entry)
        if len(errors) < len(entries):
            self._health.record_write()
        self._retry({e: error for e, error in errors.items() if not self._give_up(e, error)})
        return not errors

    def _may_write(self, entry: Entry) -> bool:
        if not (self._backend.abilities.is_fenced or entry.run.shard.may_save()):
            self.lose(entry, LeaseLost("the lease ended, and the store is not `fenced`"))
        return entry.phase is not Phase.ENDED

    def _confirm(self, entry: Entry) -> None:
        if entry in self._await_write and entry in self.unsaved and entry.error is None:
            self.slow_writes.record(self.unsaved[entry])
        entry.confirm_write()
        self._abandoned.discard(entry)
        self._mark_saved(entry)
        if entry.is_deleted:
            self._resolve_all(entry, None)
            self._on_end(entry, deleted_error(entry))
        else:
            self.resume(entry)

    def _give_up(self, entry: Entry, error: Exception) -> bool:
        """Handle an error after which no retry can succeed. Return whether it was one."""
        if isinstance(error, FencedOut):
            if error.epoch < error.highest <= entry.run.shard.epoch:
                return False  # the new epoch is our own
            entry.fail_write(error)
            self.fence_out(entry, error)
        elif entry.phase is Phase.DELETING:
            if not (isinstance(error, Refused) and entry.pending == DELETION):
                return False
            self._cancel_deletion(entry, error)
        elif isinstance(error, UnsavableError):
            entry.fail_write(error)
            self.lose(entry, error)
        else:
            return False
        self._abandoned.discard(entry)
        return True

    def _cancel_deletion(self, entry: Entry, error: Refused) -> None:
        """Serve the key again, and save the changes that it had before."""
        shard = entry.run.shard
        _log.error("delete_refused shard=%r key=%r error=%s", shard.key, entry.key, error)
        if all(waiter.done() for waiter in self._await_deletion.get(entry, ())):
            # The caller has timed out, and was told that the deletion is retried.
            shard.report_failure(f"key {entry.key!r} was not deleted: {error_text(error)}")
        _resolve(self._await_deletion, entry, error)
        entry.cancel_delete()
        if entry.pending is not None:
            self.queue.add(entry)
        self._await_next_snapshot(entry)
        self.check(entry)

    def _retry(self, errors: Mapping[Entry, Exception]) -> None:
        retried = []
        for entry, error in errors.items():
            entry.fail_write(error)
            self._abandoned.discard(entry)
            if entry.phase is not Phase.ENDED:
                retried.append(entry)
                entry.run.late_saves.add(entry, is_failing=True)
                self._health.record_failure(entry.key, error)
                self._log_failure(entry, len(errors), error)
        self.queue.retry_later(retried)
        for entry in retried:
            self.resume(entry)

    # Failures

    def fence_out(self, entry: Entry, error: FencedOut) -> None:
        """Discard a key that the store has rejected, and its shard if that has a newer owner."""
        run = entry.run
        if error.highest <= run.shard.epoch:  # another writer has changed only this key
            self.lose(entry, error)
            return
        run.fenced_below = max(run.fenced_below, error.highest)
        for other in list(run.entries.values()):
            self.lose(other, error)

    def lose(self, entry: Entry, error: Exception) -> None:
        """End an entry, and report the changes that are lost with it.

        They are only logged if none can have been confirmed to anyone.
        """
        if entry.phase is Phase.ENDED:
            return
        if entry.phase is not Phase.LOADING and self.differs(entry):
            if self._may_be_confirmed(entry):
                _report_loss(entry, error)
            else:
                _log.warning(_LOSS, entry.run.shard.key, entry.key, error)
        self._on_end(entry, error)

    def _may_be_confirmed(self, entry: Entry) -> bool:
        """Whether someone may have been told of the entry's unsaved changes."""
        if entry.numbers.has_unawaited_changes or entry.uses.may_confirm or self._has_block(entry):
            return True
        # A change that no use accounts for, as by a task that a request has left behind.
        return not (self.is_awaited(entry) or entry.uses.is_running or entry.pending is not None)

    def retry_invalid(self) -> None:
        """See whether the values that responses wait for have been repaired."""
        for entry in list(self._invalid_since):
            self._check_for_waiters(entry)

    def review_unsaved(self) -> None:
        """Let moves wait for late saves, and report overdue ones. Call this at every tick.

        A save that is being retried has lost nothing. The age in heartbeats says so, and ends with
        the save. A failed stop pages and marks a drain `lost`, so it is only the last resort.
        """
        now = self._loop.time()
        for entry, since in self.unsaved.items():
            if now - since < min(_LATE_S, self._limits.timeout_s):
                break
            run = entry.run
            is_overdue = now - since >= self._limits.timeout_s
            run.late_saves.add(entry, is_failing=is_overdue)
            if is_overdue and now - run.reported_at >= _REPORT_INTERVAL_S:
                run.reported_at = now
                error = unsaved_reason(entry)
                self._health.record_failure(entry.key, error)
                self._log_failure(entry, len(self.unsaved), error)
                if not self.is_age_reported:
                    run.shard.report_failure(_unsaved_text(entry))

    def explain_unsaved(self, run: OpenShard) -> str:
        """Describe one failed or overdue save of the shard, or return "" if there is none."""
        unsaved = [entry for entry in run.entries.values() if entry in self.unsaved]
        failing = [entry for entry in unsaved if entry.error] or [*filter(self.is_overdue, unsaved)]
        return _unsaved_text(failing[0]) if failing else ""

    def report_end_of_retries(self, run: OpenShard) -> None:
        """Report the overdue changes of a shard that closes, unless `review_unsaved` has done so.

        The stop's error is not enough: the program may catch it, and a task is only restarted.
        """
        entry = next(filter(self.is_overdue, run.entries.values()), None)
        if entry is not None and self.is_age_reported:
            _report_loss(entry, unsaved_reason(entry))

    def _log_failure(self, entry: Entry, count: int, error: Exception) -> None:
        if self._log_throttle.allows(self._loop.time()):
            template = "save_failed shard=%r key=%r keys=%d"
            _log.error(template, entry.run.shard.key, entry.key, count, exc_info=error)


def unsaved_reason(entry: Entry) -> Exception:
    """Return why the entry is not saved."""
    return entry.error or TimeoutError("the save has not returned")


def deleted_error(entry: Entry) -> Exception:
    """Return the error for a use of a key that has been deleted."""
    return refusal(f"key {entry.key!r} was deleted", is_temporary=True)


def _unsaved_text(entry: Entry) -> str:
    return f"key {entry.key!r} is not saved: {error_text(unsaved_reason(entry))}"


def _report_loss(entry: Entry, error: Exception) -> None:
    shard = entry.run.shard
    _log.error(_LOSS, shard.key, entry.key, error)
    text = f"key {entry.key!r} lost its unsaved changes: {error_text(error)}"
    shard.report_failure(text, cause=error)


def _resolve(waiters: dict[Entry, list[Waiter]], entry: Entry, error: Exception | None) -> None:
    for waiter in waiters.pop(entry, ()):
        if not waiter.done():
            waiter.set_result(error)
