"""What a `SqlStore` knows about a key's row, and what it concludes from the result of a write."""

import enum
import math
import secrets
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Found, Row, Write
from shard_coordinator.stored.entries import DELETION, Entry
from shard_coordinator.stored.notes import Note

_EDITED_BY_HAND: Final = 0  # the epoch that the manual asks for
_RANDOM_EPOCHS: Final = 2**52  # JSON keeps such numbers exact


@dataclass(slots=True)
class Receipt:
    """The state of a row on which the next write depends."""

    seen: Row | None
    epoch: int  # it goes into each new version of the row; see `choose_epoch`
    is_in_doubt: bool = False  # a write since `seen` may have taken effect
    text_hash: int = 0  # of the value in `seen`, to notice an edit that kept the version
    loaded: tuple[Row | None, int] = field(init=False)  # `seen` and `text_hash` at the load
    shard_epoch: int = field(init=False)  # at the load
    first_sent_at: float = math.inf  # the `time.monotonic()` of the first write in doubt
    lost_version: int = 0  # the highest version that the database has confirmed and then lost
    sent: tuple[bytes, tuple[Note, ...]] = (DELETION, ())  # the text and notes of the last write
    token: Token | None = None  # of the last write; a new one costs as much as the rest of a write

    def __post_init__(self) -> None:
        self.loaded, self.shard_epoch = (self.seen, self.text_hash), self.epoch

    def choose_epoch(self, *, is_own: bool) -> None:
        """Use the shard's epoch for its own key, and a random, negative one for any other.

        Versions begin again after a deletion. With the shard's epoch, a new row could thus look
        like the deleted one, of which another shard still has a copy. That shard would overwrite
        it, or take it for a lost write. A negative epoch is also never taken for the key's home.
        """
        if self.is_in_doubt:  # the row may have the present one
            return
        if is_own:
            self.epoch = self.shard_epoch
        elif self.epoch >= 0:
            self.epoch = -1 - secrets.randbelow(_RANDOM_EPOCHS)

    @property
    def is_shared_row(self) -> bool:
        """Whether the row's last writer is a shard that does not own the key."""
        return self.seen is not None and self.seen.epoch < 0

    @property
    def may_undo_deletion(self) -> bool:
        """Whether the next write repeats an insert, whose row another shard may have deleted."""
        return self.is_in_doubt and self.seen is None and self.epoch < 0

    def doubt(self, sent_at: float) -> None:
        """Record a write whose outcome is unknown."""
        if not self.is_in_doubt:
            self.is_in_doubt, self.first_sent_at = True, sent_at

    def confirm(self, row: Row | None, text: bytes | None) -> None:
        """Record the row's present state."""
        self.seen, self.is_in_doubt, self.text_hash = row, False, hash(text)
        self.sent = DELETION, ()

    def is_ahead_of(self, row: Row | None, text_hash: int) -> bool:
        """Whether this owner has already replaced that state of the row.

        The database has then lost writes, as after a failover to a replica that lagged.
        """
        if row is None or row == self.seen or row.version >= self.next_row.version:
            return False
        if row.epoch == _EDITED_BY_HAND:
            return False
        return row.epoch == self.epoch or (row, text_hash) == self.loaded

    def rewind(self, row: Row | None, text_hash: int) -> None:
        """Let the next write replace this earlier state, without using a version twice."""
        self.lost_version = self.next_row.version - 1
        self.seen, self.text_hash = row, text_hash

    @property
    def next_row(self) -> Row:
        """The row after the next write. Version 1 is only for a row that does not exist."""
        if self.seen is None:
            return Row(1, self.epoch)
        return Row(max(self.seen.version, self.lost_version, 1) + 1, self.epoch)


class Verdict(enum.Enum):
    """The result of a write."""

    WRITTEN = enum.auto()
    EARLIER_WRITE = enum.auto()  # the row has an earlier snapshot, whose outcome was unknown
    ROW_BEHIND = enum.auto()  # the database has lost writes that it had confirmed
    FENCE_TOO_LOW = enum.auto()  # the shard has got a new epoch, or the database has lost the fence
    BLOCKED = enum.auto()  # by a lock, or the statement expired
    FENCED_OUT = enum.auto()
    CONFLICT = enum.auto()  # someone else has changed or deleted the row


def next_write(entry: Entry, snapshot: bytes, notes: tuple[Note, ...] = ()) -> Write:
    """Return the next write on the way to this snapshot and its notes."""
    receipt: Receipt = entry.receipt
    if receipt.is_in_doubt and (notes or receipt.sent[1]):
        # The row cannot show which of several writes it has, and no note may be written twice.
        snapshot, notes = receipt.sent
    elif snapshot == DELETION and receipt.seen is None and (receipt.is_in_doubt or notes):
        # An insert may still be committing. Another insert waits for it, but a deletion would not.
        # And notes need a row that their write changes, or no fence would guard them.
        snapshot, notes = entry.saved or DELETION, ()
    receipt.sent = snapshot, notes
    receipt.choose_epoch(is_own=entry.is_own)
    new = None if snapshot == DELETION else receipt.next_row
    token, shard = receipt.token, entry.run.shard
    if token is None or token.epoch != shard.epoch:
        token = receipt.token = Token.of(shard)
    return Write(token, entry.key, snapshot, receipt.seen, new, notes)


def judge(write: Write, found: Found, receipt: Receipt, *, any_written: bool) -> Verdict:
    """Explain a write whose statement has left out rows. `found` is what was read after it."""
    is_next_row = found.row == receipt.next_row
    if is_next_row and found.text == write.text and (receipt.is_in_doubt or any_written):
        return Verdict.WRITTEN
    if found.fence > write.token.epoch:
        return Verdict.FENCED_OUT
    if write.new is None and found.row is None and (receipt.is_in_doubt or not write.notes):
        return Verdict.WRITTEN
    if is_next_row and receipt.is_in_doubt:
        return Verdict.EARLIER_WRITE
    if found.fence < write.token.epoch:
        return Verdict.FENCE_TOO_LOW
    if receipt.is_ahead_of(found.row, hash(found.text)):
        return Verdict.ROW_BEHIND
    return Verdict.BLOCKED if found.row == write.seen else Verdict.CONFLICT
