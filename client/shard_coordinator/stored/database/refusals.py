"""Decides whether a constraint or a trigger refuses one value, or the writes of all keys.

The error is the same in both cases. A bad value must be discarded, so that its key can be used
again. But if every write fails, as after a faulty migration, the changes must wait for the repair.

Another key's write shows which it is. An idle store has none, and each further change of the key
would be discarded with the bad one. So when the only refused key is used again, it gets a *trial*:
its last saved value is written again. A trial is no earlier, because a faulty constraint may accept
all old values, and then only the refusals of other keys show that.
"""

import math
from typing import Final
from weakref import WeakKeyDictionary

from shard_coordinator.stored.database.table import Write
from shard_coordinator.stored.entries import Entry, Phase

_ALONE_S: Final = 60.0  # how long a refused key is retried if no other key is written or refused


class Refusals:
    """The keys of one store whose writes were refused, and are retried."""

    def __init__(self) -> None:
        self._refused_at: Final[WeakKeyDictionary[Entry, float]] = WeakKeyDictionary()
        self._has_refused = False  # it saves each write a slow lookup
        self._inserted_at = self._updated_at = -math.inf  # a trigger may concern only one kind

    def record_write(self, entry: Entry, write: Write, began_at: float) -> None:
        """Record that the database has accepted a write."""
        if self._has_refused:
            self._refused_at.pop(entry, None)
        if write.new is None:  # a deletion
            return
        if write.seen is None:
            self._inserted_at = began_at
        else:
            self._updated_at = began_at

    def is_last_attempt(self, entry: Entry, now: float, *, is_insert: bool) -> bool:
        """Whether a refusal of the write that begins now would be the value's fault."""
        if (refused_at := self._refused_at.get(entry)) is None:
            return False
        accepted_at = self._inserted_at if is_insert else self._updated_at
        if accepted_at > refused_at:
            return True
        return now - refused_at >= _ALONE_S and self._is_alone(entry)

    def is_trial_due(self, entry: Entry) -> bool:
        """Whether to write the key's last saved value before the retry."""
        return entry.awaits_trial and bool(entry.uses) and self._is_alone(entry)

    def record_refusal(self, entry: Entry, now: float) -> bool:
        """Return whether to retry. If nothing else fails, an awaited save gets the error."""
        is_awaited = any(use.calls_awaited for use in entry.uses)
        if is_awaited and entry not in self._refused_at and self._is_alone(entry):
            return False
        if entry not in self._refused_at:
            self._refused_at[entry], self._has_refused = now, True
            entry.expect_trial()
        if not self._is_alone(entry):
            entry.end_trial()
        return True

    def _is_alone(self, entry: Entry) -> bool:
        return all(other is entry or other.phase is Phase.ENDED for other in self._refused_at)
