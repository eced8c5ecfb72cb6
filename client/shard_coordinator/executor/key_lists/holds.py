"""Decides which unlisted keys keep running, because the list is more likely to be wrong.

A wrong query or an empty database removes most keys at once. The keys of such a *mass removal* are
*held*: their shards do not end. A key is in one of these states:

    State        Meaning                           Next state
    recent       listed for less than a minute     established; forgotten if it is removed
    established  listed for longer, or at first    removed
    removed      unlisted, and its shard may end   established if it returns; held once the
                                                   removed keys outnumber the established ones
    held         unlisted, and its shard stays     established if it returns; released once so
                                                   many have returned that the rest are few

For example, a list of 10 keys shrinks to 3, so 7 are held. If two of them return, 5 are missing and
5 are listed. That is no mass removal, so the 5 are released and end.

Recent keys count on neither side, because they may come from the wrong list too. Only an empty list
removes them like established ones. A key is forgotten once its shard is gone.
"""

import math
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from shard_coordinator.executor.key_lists.listing import Changes

ESTABLISHED_S: Final = 60.0
_MASS_REMOVAL_MIN: Final = 3  # fewer keys are a mass removal only if the list is empty
_STARTUP_S: Final = 5.0  # after a restart of all executors, the shards are assigned in batches
_DELETED_S: Final = 30.0  # a shard that has no owner for this long counts as deleted


@dataclass(slots=True)
class _MassRemoval:
    """Keys that vanished together."""

    keys: set[str]  # without those that have returned or were deleted
    removed_count: int  # without those that have returned
    kept_count: int  # the established keys that stayed listed, and those that have returned


class Holds:
    """The mass removals from one process's list."""

    def __init__(self) -> None:
        self.held_keys: set[str] = set()  # the keys of all mass removals
        self._mass_removals: list[_MassRemoval] = []
        self._removed_keys: set[str] = set()  # of several reads, so that a gradual removal counts
        self._recent_since: dict[str, float] = {}
        self._unowned_since: dict[str, float] = {}  # of held keys
        self._has_had_keys = False
        self._startup_ends_at = math.inf  # set when the process first sees a running shard

    def record_read(self, changes: Changes, listed: int, now: float) -> None:
        """Follow a read, after which the list has `listed` keys."""
        recent = {key: at for key, at in self._recent_since.items() if now < at + ESTABLISHED_S}
        vanished = changes.removed.keys() - recent.keys() if listed else set(changes.removed)
        if self._has_had_keys or self._mass_removals:
            recent |= dict.fromkeys(changes.added - self.held_keys - self._removed_keys, now)
        self._recent_since = {key: at for key, at in recent.items() if key not in changes.removed}
        self._has_had_keys = self._has_had_keys or listed > 0
        self._removed_keys -= changes.added
        # What vanishes when a list is corrected came from the wrong list.
        is_correction = self._record_returns(changes.added, listed)
        if vanished and not is_correction:
            self._record_removal(vanished, listed - len(self._recent_since), listed)

    def is_starting_up(self, now: float) -> bool:
        """Whether the process is still new enough for `compare_with_running`."""
        return now <= self._startup_ends_at

    def compare_with_running(
        self, unlisted: set[str], running: int, listed: int, now: float
    ) -> None:
        """Treat the first running shards that a process sees as its previous list.

        It has no other, so a restart would otherwise end the held shards. Call this only while
        `is_starting_up` is true.
        """
        if running:
            self._startup_ends_at = min(self._startup_ends_at, now + _STARTUP_S)
        if not (vanished := unlisted - self.held_keys):
            return
        if self._mass_removals:
            self._mass_removals[0].keys |= vanished
            self._mass_removals[0].removed_count += len(vanished)
            self.held_keys |= vanished
        else:
            self._record_removal(vanished, running - len(unlisted), listed)

    def forget_ended(self, unlisted: AbstractSet[str], now: float) -> None:
        """Given the unlisted keys that have an owner, forget the shards that are gone."""
        self._removed_keys &= unlisted
        unowned = self.held_keys - unlisted
        self._unowned_since = {key: self._unowned_since.get(key, now) for key in unowned}
        deleted = {key for key, at in self._unowned_since.items() if now >= at + _DELETED_S}
        self.held_keys -= deleted
        for removal in self._mass_removals:
            removal.keys -= deleted
        self._mass_removals = [removal for removal in self._mass_removals if removal.keys]

    def _record_removal(self, vanished: set[str], kept: int, listed: int) -> None:
        self._removed_keys |= vanished
        removed = self._removed_keys
        if is_mass_removal(len(removed), kept, is_list_empty=not listed):
            self._mass_removals.append(_MassRemoval(removed, len(removed), kept))
            self.held_keys |= removed
            self._removed_keys = set()

    def _record_returns(self, added: set[str], listed: int) -> bool:
        """End the mass removals of which enough keys have returned. Return whether one ended."""
        has_ended = False
        for removal in list(self._mass_removals):
            returned = removal.keys & added
            removal.keys -= returned
            self.held_keys -= returned
            removal.removed_count -= len(returned)
            removal.kept_count += len(returned)
            if not is_mass_removal(
                removal.removed_count, removal.kept_count, is_list_empty=not listed
            ):
                self._mass_removals.remove(removal)
                self.held_keys -= removal.keys
                has_ended = True
        return has_ended


def is_mass_removal(removed: int, kept: int, *, is_list_empty: bool) -> bool:
    """Whether so many keys are gone that a wrong query or database is the likelier cause."""
    if is_list_empty:
        return removed > 1
    return removed >= _MASS_REMOVAL_MIN and removed > kept
