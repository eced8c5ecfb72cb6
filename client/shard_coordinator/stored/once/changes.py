"""Runs a handler with `once` as a transaction, which also saves a receipt or removes a message.

A receipt is read from the table for each call, so neither a key's memory nor its load or its save
grows with them. That read is reliable, because the key's load has raised the fence, and the calls
with one ID take turns. A receipt is therefore among the key's unsaved notes, or was in the table
before the read began, or does not exist. That holds only for one `Entry`, so a handler does not
begin if its key has been loaded again since the read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Any, Final, Self, cast

from shard_coordinator import errors
from shard_coordinator.ownership.messages import CallReceipt, Inbox, Message
from shard_coordinator.ownership.work import refusal
from shard_coordinator.stored import calls
from shard_coordinator.stored.backends import UnsavableError
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.database.receipt_queries import Lookup
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.notes import Answered, Erased, Taken
from shard_coordinator.stored.once.inboxes import SqlInbox
from shard_coordinator.stored.request_keys import request_keys
from shard_coordinator.stored.transactions.blocks import Block, open_blocks
from shard_coordinator.stored.transactions.noting import sql_backend
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.stored.values import StoredValue


class SqlChange:
    """See `ownership.messages.Change`."""

    __slots__ = ("_access", "_block", "_cache", "_entry", "_taken", "_turn", "_use", "stored")

    def __init__(self, cache: Cache, stored: StoredValue[Any], use: KeyUse[Entry]) -> None:
        self.stored: Final = stored
        self._cache: Final = cache
        self._use: Final = use
        self._access: Final = sql_backend(cache).notes
        self._turn = ""
        self._taken: tuple[SqlInbox, Message] | None = None
        self._block: Block | None = None

    async def __aenter__(self) -> Self:
        await self.stored.__aenter__()
        self._entry = self._use.entry
        self._entry.uses.stop_delaying(self._use)  # it changes only a copy
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._turn:
            self._entry.run.turns.release(self._turn)
        await self.stored.__aexit__(kind, error, trace)

    @property
    def shared_value(self) -> Any:
        """See `Change`."""
        return self._entry.value

    async def look_up(self, methods: Sequence[str], call_id: str) -> bytes | None:
        """See `Change`."""
        entry, turn = self._entry, f"\0{methods[0]}\0{call_id}"  # no key has such a name
        try:
            await entry.run.turns.take(turn, self._cache.limits.timeout_s, None)
        except TimeoutError:
            raise errors.TimedOut("an earlier call with this ID is still running") from None
        self._turn = turn
        if self._has_unsaved_receipt(call_id):
            await calls.save(self._cache, self._use)
        for method in methods:
            lookup = Lookup(entry.run.shard.namespace, entry.key, call_id, method)
            if (body := await self._access.receipt(lookup)) is not None:
                return body and self._access.store.bodies.open(body)
        return None

    def _has_unsaved_receipt(self, call_id: str) -> bool:
        """That of a deletion does not matter, because no handler begins during one."""
        notes = self._entry.notes
        return notes is not None and any(
            (type(note) is Answered and note.id == call_id) or type(note) is Erased
            for note in notes.unsaved
        )

    def take(self, inbox: Inbox, message: Message) -> None:
        """See `Change`."""
        self._taken = cast("SqlInbox", inbox), message

    def abandon(self) -> None:
        """See `Change`."""
        if self._block is not None:
            self._block.abandon()

    async def run(
        self,
        handle: Callable[[], Awaitable[tuple[CallReceipt | None, bool]]],
        on_applied: Callable[[], object],
    ) -> None:
        """See `Change`."""
        await self._access.prepare(self._entry.run.shard.namespace)
        block = self._block = Block(self._cache, self._use, asyncio.current_task())
        block.on_applied = on_applied
        try:
            await block.begin()
            self._require_current(block)
            with open_blocks.set((block,)):
                receipt, is_kept = await handle()
            if (keys := request_keys.get()) and (saved := keys.save_others(self._entry)):
                await saved  # first, because no repeat would make those changes again
            if not is_kept:
                block.start_over()
            self._add_own_note(block, receipt)
            await self._commit(block)
        finally:
            self._use.is_copy_changed = None  # the handler has ended
            block.on_applied = None  # it refers to this, which makes a reference cycle
            block.end()

    def _require_current(self, block: Block) -> None:
        if block.entry is not self._entry:
            raise refusal(f"key {block.entry.key!r} was loaded again", is_temporary=True)
        block.require_no_deletion()
        if self._taken is not None:
            inbox, message = self._taken
            inbox.require_current(self._entry, message)

    def _add_own_note(self, block: Block, receipt: CallReceipt | None) -> None:
        if self._taken is not None:
            block.noting().notes.append(Taken(self._taken[1].id))
        elif receipt is not None:
            body = self._access.store.bodies.seal(receipt.body)
            note = Answered(receipt.call_id, receipt.method, body, receipt.keep_s)
            block.noting().notes.append(note)

    async def _commit(self, block: Block) -> None:
        try:
            await block.commit()
        except errors.Contended, errors.Refused:  # these have changed nothing
            raise
        except (errors.ShardCoordinatorError, UnsavableError) as error:
            is_unsaved = not self._use.has_commit or calls.is_discarded(self._use)
            if isinstance(error, UnsavableError) and is_unsaved:
                raise
            raise errors.OutcomeUnknown(f"its save is not confirmed: {error}") from error
