"""Decides which unlisted keys keep running, because the list is more likely to be wrong."""

import math
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from shard_coordinator.executor.key_lists.listing import Changes

ESTABLISHED_S: Final = 60.0  # a key that was added less long ago may itself be the mistake
_MASS_REMOVAL_MIN: Final = 3  # fewer keys are a mass removal only if the list is empty
_INHERIT_S: Final = 5.0  # after a restart of all executors, the shards are assigned in batches
_DELETED_S: Final = 30.0  # a shard that has no owner for this long counts as deleted


@dataclass(slots=True)
class _Hold:
    """Keys that vanished together."""

    keys: set[str]  # without those that have returned or were deleted
    removed: int
    kept: int


class Holds:
    """The mass removals from one process's list."""

    def __init__(self) -> None:
        self.held: set[str] = set()
        self._holds: list[_Hold] = []
        self._ending: set[str] = set()  # established keys that vanished, and are not held
        self._added_at: dict[str, float] = {}  # of the listed keys that are not established
        self._unowned_at: dict[str, float] = {}  # of held keys
        self._has_had_keys = False
        self._inherit_until = math.inf

    def record_read(self, changes: Changes, listed: int, now: float) -> None:
        """Follow a read, after which the list has `listed` keys."""
        new = {key: at for key, at in self._added_at.items() if now < at + ESTABLISHED_S}
        vanished = changes.removed.keys() - new.keys() if listed else set(changes.removed)
        if self._has_had_keys or self._holds:
            new |= dict.fromkeys(changes.added - self.held - self._ending, now)
        self._added_at = {key: at for key, at in new.items() if key not in changes.removed}
        self._has_had_keys = self._has_had_keys or listed > 0
        self._ending -= changes.added
        # What vanishes when a list is corrected came from the wrong list.
        is_correction = self._release(changes.added, listed)
        if vanished and not is_correction:
            self._judge(vanished, listed - len(self._added_at), listed)

    def may_inherit(self, now: float) -> bool:
        """Whether the process is still new enough for `inherit`."""
        return now <= self._inherit_until

    def inherit(self, unlisted: set[str], running: int, listed: int, now: float) -> None:
        """Treat the first running shards that a process sees as its previous list.

        Call this only while `may_inherit` is true.
        """
        if running:
            self._inherit_until = min(self._inherit_until, now + _INHERIT_S)
        if not (vanished := unlisted - self.held):
            return
        if self._holds:
            self._holds[0].keys |= vanished
            self._holds[0].removed += len(vanished)
            self.held |= vanished
        else:
            self._judge(vanished, running - len(unlisted), listed)

    def forget_ended(self, unlisted: AbstractSet[str], now: float) -> None:
        """Given the unlisted keys that have an owner, forget the shards that are gone."""
        self._ending &= unlisted
        self._unowned_at = {key: self._unowned_at.get(key, now) for key in self.held - unlisted}
        deleted = {key for key, at in self._unowned_at.items() if now >= at + _DELETED_S}
        self.held -= deleted
        for hold in self._holds:
            hold.keys -= deleted
        self._holds = [hold for hold in self._holds if hold.keys]

    def _judge(self, vanished: set[str], kept: int, listed: int) -> None:
        self._ending |= vanished
        if is_mass_removal(len(self._ending), kept, is_list_empty=not listed):
            self._holds.append(_Hold(self._ending, len(self._ending), kept))
            self.held |= self._ending
            self._ending = set()

    def _release(self, added: set[str], listed: int) -> bool:
        """End the holds of which enough keys have returned. Return whether there was one."""
        is_correction = False
        for hold in list(self._holds):
            returned = hold.keys & added
            hold.keys -= returned
            self.held -= returned
            hold.removed -= len(returned)
            hold.kept += len(returned)
            if not is_mass_removal(hold.removed, hold.kept, is_list_empty=not listed):
                self._holds.remove(hold)
                self.held -= hold.keys
                is_correction = True
        return is_correction


def is_mass_removal(removed: int, kept: int, *, is_list_empty: bool) -> bool:
    """Whether so many keys are gone that a wrong query or database is the likelier cause."""
    if is_list_empty:
        return removed > 1
    return removed >= _MASS_REMOVAL_MIN and removed > kept
