"""The steps of one `stored.transaction()` block that run on the event loop.

A block waits for its key's turn, copies the value, and at its end applies the copy's changes and
waits for their save. It always runs inside a *use* of the key: the request or `store.use` that gave
it the `StoredValue`. The block has no stop or conflict handling of its own. A stop interrupts that
use, and the error of a rejected write is raised to it.
"""

import contextvars
from collections.abc import Callable, Sequence
from typing import Any, Final

from shard_coordinator._support.held_slot import release_slot
from shard_coordinator.errors import Contended, Misdirected, OutcomeUnknown, TimedOut, Unavailable
from shard_coordinator.ownership.activity import running_job
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored import calls
from shard_coordinator.stored.backends import UnsavableError
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry, Phase
from shard_coordinator.stored.held_values import held_uses, own_save
from shard_coordinator.stored.notes import Note
from shard_coordinator.stored.transactions.drafts import Draft
from shard_coordinator.stored.transactions.edits import ConflictError
from shard_coordinator.stored.transactions.mistakes import check_copy, check_copy_soon
from shard_coordinator.stored.transactions.noting import Noting, sql_backend
from shard_coordinator.stored.uses import KeyUse

_SLOT_FOR_SAVE_S: Final = 1.0  # a block keeps its slot until the key's unsaved change is so old
_CHECK_ATTEMPTS: Final = 5

open_blocks: Final = contextvars.ContextVar[tuple["Block", ...]]("open_blocks", default=())
"""The blocks inside which the running code, or its task or thread, began. Some may have ended."""


def draft_around(entry: Entry) -> Draft | None:
    """Return the draft of the key's open block, if the running code is inside that."""
    for block in open_blocks.get():
        if block.entry is entry and (draft := block.draft) is not None:
            return draft
    return None


def block_around(entry: Entry) -> Block | None:
    """Return the key's open block, if the running code is inside that."""
    for block in open_blocks.get():
        if block.is_open_on(entry):
            return block
    return None


def drop_draft_around(entry: Entry, new_entry: Entry) -> None:
    """Leave a block that has deleted its key with no change to commit."""
    for block in open_blocks.get():
        if block.is_open_on(entry):
            block.draft, block.entry_after_deletion = None, new_entry


class Block:
    """Call `begin`, then `commit` unless the block has raised, and in any case `end`."""

    __slots__ = (
        "_cache",
        "_copy",
        "_has_changed",
        "_has_turn",
        "_is_abandoned",
        "_is_committed",
        "_noting",
        "_request_use",
        "_use",
        "_was_delaying",
        "draft",
        "entry",
        "entry_after_deletion",
        "on_applied",
        "opener",
    )

    def __init__(self, cache: Cache, use: KeyUse[Entry], opener: object) -> None:
        self.opener: Final = opener
        """Its task, or the ID of its thread."""
        self.entry = use.entry
        self.draft: Draft | None = None
        """Set while its changes can still be committed."""
        self.entry_after_deletion: Entry | None = None
        """Set until its end, if it has deleted its key at once."""
        self.on_applied: Callable[[], object] | None = None
        """Called once its changes are in the shared value, before their save."""
        self._noting: Noting | None = None
        self._cache: Final = cache
        self._use: Final = use
        self._copy: Draft | None = None  # the draft, until it is dropped
        self._has_turn = self._was_delaying = False
        self._has_changed = self._is_committed = self._is_abandoned = False
        self._request_use: KeyUse[Entry] | None = None
        """Set once it has its copy. It is `_use`, unless all requests share that of a generator."""

    async def begin(self) -> Draft:
        """Wait for the turn, and copy the value."""
        cache, use = self._cache, self._use
        # Only the copy changes from now on, so no snapshot has to wait for this use.
        self._was_delaying = use.delays_snapshots
        use.entry.uses.stop_delaying(use)
        use.has_blocks = True
        await self._take_turn()
        if not use.is_own:
            await cache.refresh(use.entry.run, use.entry.key)
        if use.entry.phase is Phase.ENDED and use.has_only_blocks and not use.is_interrupted:
            await cache.move_to_new_entry([use])  # it has nothing of the old value to lose
        self.entry = use.entry
        self._require_live()
        if cache.saver.refuses(self.entry, is_read=False):
            text = f"the transaction on key {self.entry.key!r} did not begin: a save is overdue"
            raise Unavailable(text) from self.entry.error
        self.entry.require_readable()
        self.draft = self._copy = Draft(self.entry.value)
        held = held_uses()
        self._request_use = (held and held.use_of(self.entry)) or use
        self._request_use.open_blocks += 1
        return self.draft

    async def _take_turn(self) -> None:
        entry, timeout_s = self.entry, self._cache.limits.timeout_s
        try:
            await entry.run.turns.take(entry.key, timeout_s, on_wait=release_slot.get())
        except TimeoutError:
            raise TimedOut(
                f"the transaction on key {entry.key!r} did not begin within {timeout_s:g} s: those"
                " before it are slow, or one of them waits for this one, as by calling its own key"
            ) from None
        self._has_turn = True

    def _require_live(self) -> None:
        calls.keep_or_raise(self._cache, self.entry)
        if self._use.is_interrupted:  # a thread cannot be cancelled
            raise refusal(f"shard {self.entry.run.shard.key!r} is stopping")
        if self._is_abandoned:
            raise refusal(f"the transaction on key {self.entry.key!r} has taken too long")

    def require_no_deletion(self) -> None:
        """Raise if the key's deletion has begun, because that would leave out new notes."""
        if self.entry.phase is Phase.DELETING:
            raise refusal(f"key {self.entry.key!r} is being deleted", is_temporary=True)

    def is_open_on(self, entry: Entry) -> bool:
        """Whether it is a block of this key, and its code is still running."""
        return self.entry_after_deletion is entry or (
            self.entry is entry and self.draft is not None
        )

    @property
    def has_notes(self) -> bool:
        """Whether it saves more than its changes."""
        return self._noting is not None and bool(self._noting.notes)

    def noting(self) -> Noting:
        """Return its notes, in order to add some."""
        if self._noting is None:
            self._noting = Noting(self._cache)
        return self._noting

    def delete_at_end(self) -> None:
        """Go on with a default value; see `noting.py`."""
        value = self.noting().erase()
        self._copy_again().value = value

    def start_over(self) -> None:
        """Drop what the block has done so far."""
        self._noting = None
        self._copy_again()

    def _copy_again(self) -> Draft:
        self.drop_copy()
        self.draft = self._copy = Draft(self.entry.value)
        return self.draft

    def abandon(self) -> None:
        """Let the next block begin. This one's code keeps its copy, which is never committed."""
        self._is_abandoned = True
        self._release_turn()

    async def commit(self) -> None:
        """Make the copy's changes in the shared value, and wait for their save."""
        if self._noting is not None:
            await self._commit_with_notes(self._noting)
        elif self.draft is not None:  # otherwise it has deleted its key
            await self._apply_and_save(self.draft)
        self._is_committed = True

    async def _commit_with_notes(self, noting: Noting) -> None:
        await sql_backend(self._cache).notes.prepare(self.entry.run.shard.namespace)
        if self.entry_after_deletion is not None:  # the store had no notes until this block
            self.entry, self.entry_after_deletion = self.entry_after_deletion, None
        if not noting.fits_beside(self.entry.notes):
            await self._wait_for_earlier_notes()
        self._require_live()
        self.require_no_deletion()
        if self.draft is not None and not noting.deletes(self.draft.value):
            await self._apply_and_save(self.draft, noting.notes)
            return
        self.drop_copy()
        self._use.has_commit = True
        await calls.delete(self._cache, self._use, noting.notes)

    async def _wait_for_earlier_notes(self) -> None:
        try:
            await calls.save(self._cache, self._use)
        except OutcomeUnknown as error:  # that is of other changes
            text = f"the transaction on key {self.entry.key!r} changed nothing: a save is overdue"
            raise Unavailable(text) from error.__cause__

    async def _apply_and_save(self, draft: Draft, notes: Sequence[Note] = ()) -> None:
        entry, use = self.entry, self._use
        self._apply(draft)
        self._copy = None
        del draft  # or the garbage collector would keep reading it during the save
        if notes:
            entry.with_notes().add(notes)
        if self.on_applied is not None:
            self.on_applied()
        use.has_commit = True
        if use.has_only_blocks:
            use.saved_after = entry.numbers.queued
        # Releasing the turn before the save lets the next blocks share this write. A key that other
        # shards write too keeps its turn, because one conflict would fail all those blocks.
        if use.is_own:
            self._release_turn()
        # A block that has only read may have seen the unsaved changes of the one before it.
        if self._has_changed or self._cache.saver.differs(entry):
            await self._save()

    def _apply(self, draft: Draft) -> None:
        entry, self.draft = self.entry, None
        self._require_live()
        self._use.require_unassigned(entry.value)
        try:
            dead_copy = draft.apply(entry.value, self._accept)
        except ConflictError as conflict:
            raise Contended(
                f"the transaction on key {entry.key!r} changed nothing, because it and code outside"
                f" any transaction have both changed {conflict}; try again, or use one there too"
            ) from None
        check_copy(self._use)  # only now, because this block may have changed the copy before it
        self._use.is_copy_changed = dead_copy.is_changed

    def _accept(self, value: Any) -> None:
        """Make the value the key's, unless it cannot be saved.

        A failed save would discard all unsaved changes of the key, also those of other requests.
        """
        entry, former = self.entry, self.entry.value
        restore_codec = entry.codec.checkpoint()
        entry.assign(value)
        try:
            _check_savable(entry)
        except Exception as error:
            entry.assign(former)
            restore_codec()
            raise UnsavableError(entry.key, error) from error
        self._has_changed = True
        if value is not former:
            entry.uses.show_to_requests(value)

    async def _save(self) -> None:
        timer = None
        if (release := release_slot.get()) is not None:
            left_s = _SLOT_FOR_SAVE_S - self._cache.saver.unsaved_s(self.entry)
            timer = self._cache.loop.call_later(left_s, release)
        try:
            with own_save(self.entry, self.opener):
                while not await self._try_to_save():
                    pass
        finally:
            if timer is not None:
                timer.cancel()

    async def _try_to_save(self) -> bool:
        """Return False if a job must go on waiting: its retry would make the change again."""
        try:
            await calls.save(self._cache, self._use)
        except OutcomeUnknown:
            if running_job() is None or self.entry.phase is Phase.ENDED:
                raise
            return False
        except Misdirected as error:
            # A deletion that has overtaken the block commits its notes, so it must not be repeated.
            is_overtaken = self.entry.is_deleted or self.entry.phase is Phase.DELETING
            if not (is_overtaken and self.has_notes):
                raise
            if not self.entry.is_deleted:
                raise OutcomeUnknown(f"its messages may still be saved: {error}") from error
        return True

    def _release_turn(self) -> None:
        if self._has_turn:
            self._has_turn = False
            self.entry.run.turns.release(self.entry.key)

    def drop_copy(self) -> None:
        """Leave nothing to commit. Safe in the block's thread."""
        copy, self.draft, self._copy = self._copy, None, None
        if copy is not None:
            copy.discard()

    def end(self) -> None:
        """Drop the copy, and let the next block begin."""
        self.drop_copy()
        self.entry_after_deletion = None
        if (use := self._request_use) is not None:
            use.open_blocks -= 1
            is_in_request = use.request_state is not None and self.opener is use.task
            use.has_last_block_failed = not (self._is_committed or is_in_request)
        self._release_turn()
        check_copy_soon(self._use)
        if self._was_delaying and self._use.task is not None:
            self._use.entry.uses.delay_snapshots(self._use)


def _check_savable(entry: Entry) -> None:
    """Raise the error that a save of the value would raise.

    If a thread changes a dict during the check, Python raises a plain `RuntimeError`. The value's
    own serializer can raise one too, but does so each time, so the check is repeated.
    """
    for attempts_left in reversed(range(_CHECK_ATTEMPTS)):
        try:
            return entry.codec.check(entry.value, entry.snapshot())
        except RuntimeError as error:
            if type(error) is not RuntimeError or not attempts_left:
                raise
    return None
