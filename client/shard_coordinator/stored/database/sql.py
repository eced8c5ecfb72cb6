"""The backend of `SqlStore`. Snapshots are the JSON texts that the table holds."""

import asyncio
import functools
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator.codec.codecs import Codec
from shard_coordinator.codec.json_values import with_escapes
from shard_coordinator.errors import FencedOut, Refused
from shard_coordinator.fencing.tokens import Token, fenced_out
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.backends import (
    BATCH_MAX,
    Abilities,
    Comparison,
    Limits,
    UnsavableError,
    changed_outside,
)
from shard_coordinator.stored.database.databases import (
    CONNECT_S,
    LOCK_WAIT_S,
    CharacterError,
    DeniedError,
    LockedError,
    RefusedError,
    StalledError,
    TooLargeError,
)
from shard_coordinator.stored.database.deletions import (
    may_be_deleted_since,
    record_expiries,
    try_record_deletion,
)
from shard_coordinator.stored.database.marks import Marks
from shard_coordinator.stored.database.note_access import NoteAccess
from shard_coordinator.stored.database.pool import Pool, once_more
from shard_coordinator.stored.database.read_queue import ReadQueue
from shard_coordinator.stored.database.receipts import Receipt, Verdict, judge, next_write
from shard_coordinator.stored.database.refusals import Refusals
from shard_coordinator.stored.database.table import Found, Read, Table, Write
from shard_coordinator.stored.database.urls import Database
from shard_coordinator.stored.entries import DELETION, Entry, Loaded, Unreadable
from shard_coordinator.stored.notes import erases
from shard_coordinator.stored.once.store_notes import StoreNotes

_log: Final = logging.getLogger("shard_coordinator.stored")


_BYTES_PER_S: Final = 1 << 20  # a large write gets more time
_WRITE_ROUNDS: Final = 3  # a write is repeated at once after a new fence and after an earlier write
_POLL_S: Final = 0.05
_WRITTEN_AGAIN: Final = (
    "its row is older than a confirmed write, so the value in memory replaces it"
)
_NOT_JSON: Final = b"unreadable"  # stands in for the snapshot of a row that cannot be decoded
_ABOVE_ALL_EPOCHS: Final = 2**63 - 1  # a read under this epoch gets no value


class SqlBackend:
    """Loads and writes in batches."""

    def __init__(
        self,
        database: Database,
        table: str,
        codec: Codec,
        default: Callable[[], Any],
        limits: Limits,
        *,
        notes: StoreNotes,
    ) -> None:
        self.abilities: Final = Abilities(
            batch_max=BATCH_MAX,
            writers=1,
            writers_max=1 if database.kind == "sqlite" else 3,
            is_fenced=True,
            deletes=True,
            has_default=True,
        )
        self._rows_per_update: Final = 2 if database.kind == "mysql" else 1  # as it counts them
        self.codec: Final = codec
        self.default: Final = default
        """Returns the value of a key that has no row."""
        self._call_s: Final = max(CONNECT_S, limits.timeout_s / 2)  # leaves time for a retry
        self._pool: Final = Pool(database, table, self._call_s)
        self._refusals: Final = Refusals()
        self._needs_escapes = False
        """Whether the database has refused a character of a value. JSON can do with ASCII."""
        self._may_arrive_until: dict[str, float] = {}
        """By key, when the last write whose outcome is unknown expires."""
        # Each load goes as far as it must. A locked fence thus delays only its own shard's loads.
        self._plain_reads: Final = ReadQueue(self._read)
        self._first_reads: Final = ReadQueue(self._raise_and_read)
        self._blocked_reads: Final = ReadQueue(self._raise_and_read, group_of=lambda one: one.token)
        self.notes: Final = NoteAccess(self._run, notes)
        self.marks: Final = Marks(self._run, self._plain_reads.get, database.file)

    async def probe(self) -> None:
        """Raise unless the table can be read and written."""
        await self._run(Table.probe)

    def close(self) -> None:
        """End the threads, and close their connections."""
        for queue in (self._plain_reads, self._first_reads, self._blocked_reads):
            queue.close()
        self.notes.close()
        self._pool.close()

    async def _run[T](self, call: Callable[[Table, float], T]) -> T:
        return await once_more(lambda: self._pool.run(call, self._call_s))

    def _may_arrive(self, key: str) -> bool:
        return time.monotonic() < self._may_arrive_until.get(key, 0.0)

    # Loads

    async def load(self, entry: Entry) -> Loaded:
        """Return the key's value, or a new default."""
        _require_valid(entry.key)
        while self._may_arrive(entry.key):  # noqa: ASYNC110 - only time can end that
            await asyncio.sleep(_POLL_S)
        read = Read(Token.of(entry.run.shard), entry.key)
        found, queue = await self._plain_reads.get(read), self._first_reads
        entry.run.had_no_fence |= found.fence < 0
        # Until the fence has our epoch, a former owner could change what was read.
        while found.fence < read.token.epoch:
            try:
                found = await queue.get(read)
            except LockedError:
                queue = self._blocked_reads
        if found.fence > read.token.epoch:
            if found.fence <= entry.run.shard.epoch:  # the shard has just got that epoch
                return await self.load(entry)
            raise fenced_out(read.token, found.fence)
        if read.token.namespace in self.notes.namespaces:
            self.notes.store.note_use(entry.run.shard)
        return self._decode(entry.key, found)

    def _decode(self, key: str, found: Found) -> Loaded:
        receipt = Receipt(found.row, found.fence, text_hash=hash(found.text))
        if found.text is None:
            value = self.default()
        else:
            try:
                value = self.codec.decode(found.text)
            except Exception as error:  # noqa: BLE001 - the user's validators
                text = f"the stored value of key {key!r} cannot be read: {error}"
                return Loaded(Unreadable(text, error), _NOT_JSON, self.codec, False, receipt)
        codec, snapshot = self.codec.for_key(value, found.text)
        return Loaded(value, snapshot, codec, snapshot == found.text, receipt)

    def compare(self, entry: Entry, loaded: Loaded) -> Comparison:
        """Compare the row with how it was last seen. An edit need not have changed its version."""
        new, old = loaded.receipt, entry.receipt
        if not entry.is_readable and not isinstance(loaded.value, Unreadable):
            return Comparison.EDITED  # `decode` may have failed only for a while
        if new.seen == old.seen and new.text_hash == old.text_hash:
            return Comparison.SAME
        is_behind = old.is_ahead_of(new.seen, new.text_hash) and self._may_write_again(entry)
        return Comparison.BEHIND if is_behind else Comparison.EDITED

    def _may_write_again(self, entry: Entry) -> bool:
        """Whether the value in memory may replace a row whose later writes the database has lost.

        Their notes are lost too, and a debit must not return without its message. Nothing shows
        which writes had notes, because the key may have been loaded again since. So where a store
        has notes, each key goes back to its row.
        """
        return entry.run.shard.namespace not in self.notes.namespaces

    async def is_last_writer(self, namespace: str, shard: str, key: str) -> bool:
        """Whether the key's row was written under the latest epoch of that shard."""
        _require_valid(key)
        found = await self._plain_reads.get(Read(Token(namespace, shard, _ABOVE_ALL_EPOCHS), key))
        return found.row is not None and found.row.epoch == found.fence

    async def has_fence(self, shard: Shard) -> bool:
        """Whether any owner has loaded a key of the shard."""
        return (await self._plain_reads.get(Read(Token.of(shard), ""))).fence >= 0

    async def _read(self, reads: list[Read]) -> list[Found]:
        return await self._run(lambda table, _: table.read(reads))

    async def _raise_and_read(self, reads: list[Read]) -> list[Found]:
        marks = self.notes.marks_to_read(read.token.namespace for read in reads)

        def raise_and_read(table: Table, _deadline: float) -> list[Found]:
            table.raise_fences(read.token for read in reads)
            return table.read([*reads, *marks.values()])

        found = await self._run(raise_and_read)
        self.notes.record_marks(marks, found[len(reads) :])
        return found[: len(reads)]

    # Writes

    async def write(self, snapshots: Sequence[tuple[Entry, bytes]]) -> Mapping[Entry, Exception]:
        """Write the snapshots, usually in one statement."""
        errors: dict[Entry, Exception] = {}
        for group in _statement_groups(snapshots):
            try:
                if len(group) > 1:  # after a refusal, smaller batches will show which key it means
                    errors |= await self._write_group(group)
                else:
                    errors |= await self._write_alone(group)
            except Exception as error:  # noqa: BLE001 - each driver has its own classes
                errors |= dict.fromkeys(group, error)
        return errors

    async def _write_alone(self, group: dict[Entry, bytes]) -> dict[Entry, Exception]:
        """Write a group of one key, and decide whether a refusal is final."""
        ((entry, snapshot),) = group.items()
        is_insert = entry.receipt.seen is None
        is_last = self._refusals.is_last_attempt(entry, time.monotonic(), is_insert=is_insert)
        if not is_last and snapshot != DELETION and self._refusals.is_trial_due(entry):
            is_last = await self._accepts_saved_value(entry)
        try:
            return await self._write_group(group)
        except RefusedError as error:
            if snapshot == DELETION:
                if entry.receipt.sent[0] == DELETION:  # a later write must not repeat it
                    entry.receipt.sent = entry.saved, ()
                text = f"the database refuses to delete key {entry.key!r}: {error}"
                return {entry: Refused(text)}
            if isinstance(error, DeniedError):  # the changes of all keys wait for its repair
                raise
            is_final = is_last or isinstance(error, TooLargeError)
            if not is_final and self._refusals.record_refusal(entry, time.monotonic()):
                raise
            return {entry: UnsavableError(entry.key, error, verb="stored")}

    async def _accepts_saved_value(self, entry: Entry) -> bool:
        """Write it with a space first, because a trigger may ignore an unchanged text."""
        if entry.notes is not None:  # the row may have a later value, which notes depend on
            entry.end_trial()
            return False
        try:
            for suffix in (b" ", b""):
                if not entry.saved or await self._write_group({entry: entry.saved + suffix}):
                    return False
        except RefusedError:
            entry.end_trial()
            return False
        return True

    async def _write_group(self, group: dict[Entry, bytes]) -> dict[Entry, Exception]:
        errors: dict[Entry, Exception] = {}
        for _ in range(_WRITE_ROUNDS):
            outcomes = await once_more(functools.partial(self._write_once, group))
            errors |= {entry: error for entry, error in outcomes.items() if error is not None}
            if len(outcomes) == len(group):
                return errors
            group = {entry: group[entry] for entry in group if entry not in outcomes}
        return errors | {entry: _blocked(entry) for entry in group}

    async def _write_once(self, group: dict[Entry, bytes]) -> dict[Entry, Exception | None]:
        """Return the error, or None, of each key except those to write again at once."""
        first = next(iter(group))
        if group[first] == DELETION and not await self._prepare_deletion(first):
            return {first: TimeoutError("the deletion waits for an earlier write to expire")}
        if outcomes := await self._reject_deleted(group):
            group = {entry: text for entry, text in group.items() if entry not in outcomes}
        return outcomes | await self._write_and_judge(group) if group else outcomes

    async def _prepare_deletion(self, entry: Entry) -> bool:
        """Return whether it may begin. Versions begin again, so a delayed write could match."""
        if self._may_arrive(entry.key):
            return False
        if not entry.receipt.is_shared_row:
            return True
        return await self._run(lambda table, _: try_record_deletion(table, entry.key))

    async def _reject_deleted(self, entries: Iterable[Entry]) -> dict[Entry, Exception | None]:
        """Return a conflict for each insert whose repetition could undo a deletion."""
        since = {e.key: e.receipt.first_sent_at for e in entries if e.receipt.may_undo_deletion}
        if not since:
            return {}
        if until := {key: self._may_arrive_until[key] for key in since if self._may_arrive(key)}:
            await self._run(lambda table, _: record_expiries(table, until))
        keys = await self._run(lambda table, _: may_be_deleted_since(table, since))
        return {e: changed_outside(e.key, e.run.shard.epoch) for e in entries if e.key in keys}

    async def _write_and_judge(self, group: dict[Entry, bytes]) -> dict[Entry, Exception | None]:
        writes, interim = _next_writes(group)
        began_at = time.monotonic()
        count, rows = await self._send_encodable(writes)
        if rows is not None:
            return await self._judge(writes, interim, rows, count, began_at)
        for entry, write in writes.items():
            self._confirm(entry, write, began_at)
        return dict.fromkeys(writes.keys() - interim if interim else writes)

    async def _judge(
        self,
        writes: dict[Entry, Write],
        interim: set[Entry],
        rows: list[Found],
        count: int,
        began_at: float,
    ) -> dict[Entry, Exception | None]:
        """Explain each write of a statement that has changed only `count` rows."""
        outcomes: dict[Entry, Exception | None] = {}
        low_fences, unexplained = [], count
        for (entry, write), found in zip(writes.items(), rows, strict=True):
            receipt: Receipt = entry.receipt
            match judge(write, found, receipt, any_written=count > 0):
                case Verdict.WRITTEN:
                    unexplained -= self._least_count(write, receipt)
                    self._confirm(entry, write, began_at)
                    if entry not in interim:
                        outcomes[entry] = None
                case Verdict.EARLIER_WRITE:
                    receipt.confirm(receipt.next_row, found.text)
                    self._confirm_notes(entry, write)
                case Verdict.ROW_BEHIND if self._may_write_again(entry):
                    _log.warning("database_lost_writes key=%r hint=%r", entry.key, _WRITTEN_AGAIN)
                    receipt.rewind(found.row, hash(found.text))
                case Verdict.FENCE_TOO_LOW:
                    low_fences.append(write.token)
                case Verdict.FENCED_OUT:
                    outcomes[entry] = fenced_out(write.token, found.fence)
                case Verdict.CONFLICT | Verdict.ROW_BEHIND:
                    outcomes[entry] = changed_outside(entry.key, write.token.epoch)
                case Verdict.BLOCKED:
                    outcomes[entry] = _blocked(entry)
        if unexplained > 0:  # a row may have been written, and already replaced by another writer
            rejected = [entry for entry, error in outcomes.items() if isinstance(error, FencedOut)]
            self._doubt(rejected, began_at)
        if low_fences:
            await self._run(lambda table, _: table.raise_fences(low_fences))
        return outcomes if count else _without_rolled_back(outcomes, writes)

    def _confirm(self, entry: Entry, write: Write, began_at: float) -> None:
        entry.receipt.confirm(write.new, write.text)
        if write.notes:
            self._confirm_notes(entry, write)
        self._refusals.record_write(entry, write, began_at)

    def _confirm_notes(self, entry: Entry, write: Write) -> None:
        """Record that the write, or an equal one before it, has taken effect."""
        if write.notes and entry.notes is not None:
            entry.notes.confirm(len(write.notes))
            self.notes.store.note_saved(entry.run.shard, write.notes)

    def _least_count(self, write: Write, receipt: Receipt) -> int:
        """Return how much a row that has the write's value must have added to the row count."""
        if receipt.is_in_doubt:  # an earlier statement may have written it
            return 0
        return 1 if write.seen is None else self._rows_per_update

    async def _send_encodable(self, writes: dict[Entry, Write]) -> tuple[int, list[Found] | None]:
        """Send the writes. If their texts need escapes, replace them in `writes` too."""
        if not self._needs_escapes:
            try:
                return await self._send(writes)
            except CharacterError:
                self._needs_escapes = True
        for entry, write in writes.items():
            writes[entry] = replace(write, text=with_escapes(write.text))
        return await self._send(writes)

    async def _send(self, writes: dict[Entry, Write]) -> tuple[int, list[Found] | None]:
        """Run the statement. If its outcome is unknown, put the keys in doubt."""
        timeout_s = self._call_s + sum(len(write.text) for write in writes.values()) / _BYTES_PER_S
        began_at, was_sent = time.monotonic(), False
        expires_at = began_at + timeout_s

        def write(table: Table, _deadline: float) -> tuple[int, list[Found] | None]:
            nonlocal was_sent
            was_sent = True
            return table.write(list(writes.values()), expires_at)

        try:
            return await self._pool.run(write, timeout_s)
        except StalledError, CharacterError:  # it was not sent, or has changed nothing
            raise
        except RefusedError:
            if len(writes) > 1:  # SQLite's RAISE(FAIL) keeps the rows before the refused one
                self._doubt(writes, began_at)
            raise
        except BaseException as error:
            # After a timeout or a cancellation, the thread may be about to send it.
            may_be_sent = was_sent or isinstance(error, TimeoutError | asyncio.CancelledError)
            if may_be_sent:
                self._doubt(writes, began_at, until=expires_at + 2 * LOCK_WAIT_S)
            raise

    def _doubt(self, entries: Iterable[Entry], sent_at: float, *, until: float = 0.0) -> None:
        now, earlier = time.monotonic(), self._may_arrive_until
        self._may_arrive_until = {key: at for key, at in earlier.items() if at > now}
        for entry in entries:
            entry.receipt.doubt(sent_at)
            entry.numbers.doubt()
            self._may_arrive_until[entry.key] = max(until, earlier.get(entry.key, 0.0))


def _next_writes(group: dict[Entry, bytes]) -> tuple[dict[Entry, Write], set[Entry]]:
    """Return each key's next write, and the keys whose write lacks their snapshot or its notes."""
    writes, interim = dict[Entry, Write](), set[Entry]()
    for entry, snapshot in group.items():
        notes = () if entry.notes is None else entry.notes.pending(is_deletion=snapshot == DELETION)
        write = writes[entry] = next_write(entry, snapshot, notes)
        if write.text != snapshot or len(write.notes) != len(notes):
            interim.add(entry)
    return writes, interim


def _without_rolled_back(
    outcomes: dict[Entry, Exception | None], writes: dict[Entry, Write]
) -> dict[Entry, Exception | None]:
    """A batch with notes can fail as a whole. If another verdict explains that, none was locked."""
    others = {entry: one for entry, one in outcomes.items() if not isinstance(one, LockedError)}
    is_explained = len(outcomes) - len(others) < len(writes)
    return others if is_explained and any(one.notes for one in writes.values()) else outcomes


def _statement_groups(snapshots: Sequence[tuple[Entry, bytes]]) -> list[dict[Entry, bytes]]:
    """A key needs a statement of its own if it is deleted or erased, or two shards hold it."""
    shared: dict[Entry, bytes] = {}
    alone, keys = [], set()
    for entry, snapshot in snapshots:
        is_erased = entry.notes is not None and erases(entry.notes.unsaved)
        if snapshot == DELETION or is_erased or entry.key in keys:
            alone.append({entry: snapshot})
        else:
            shared[entry] = snapshot
            keys.add(entry.key)
    return [shared, *alone] if shared else alone


def _require_valid(key: str) -> None:
    if not is_valid_key(key):
        raise ValueError(f"a key must be 1 to 256 bytes of printable text: {key!r:.80}")


def _blocked(entry: Entry) -> Exception:
    return LockedError(f"another session has locked the table, the fence or row {entry.key!r}")
