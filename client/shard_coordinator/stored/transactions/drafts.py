"""A private copy of a value, whose changes can later be made to the original's own objects.

The original is not replaced by the copy. Other requests, sockets and tasks hold it or its parts,
and their later changes would be lost. Unknown fields also follow the identity of their record. So
each part has a *clone*, and a clone's changed fields are written back into its original.

Other code may change the original meanwhile. `commits.py` decides whether both changes can stay.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.cached_properties import without_results
from shard_coordinator.stored.transactions.changes import Change, changes_since
from shard_coordinator.stored.transactions.clones import Clones
from shard_coordinator.stored.transactions.commits import BlockChange, Commit
from shard_coordinator.stored.transactions.edits import ConflictError, Write, edit_between
from shard_coordinator.stored.transactions.readings import Reading, parts_in
from shard_coordinator.stored.transactions.refusals import refusal
from shard_coordinator.stored.transactions.sealed import UncopyableError

_DEAD_FIELDS: Final = 2000  # that are kept of a copy whose block has ended; nearest to its root


class DeadCopy(NamedTuple):
    """A copy whose changes have been applied."""

    value: Any
    readings: list[tuple[list[Any], Reading]]  # some clones, and their last fields

    def is_changed(self, shared: Any) -> bool:
        """Whether it was changed afterwards. In a large one, most changes are not found."""
        changed = {
            id(change.part)
            for clones, last in self.readings
            for change in changes_since(last, clones)
            if without_results(change) is not None
        }
        if changed:  # what the block has taken out of the value is the program's own
            changed &= parts_in(self.value).keys()
        if changed:  # what the program has put into the shared value since then is saved
            changed -= parts_in(shared).keys()
        return bool(changed)


class Draft:
    """The copy. Raises TypeError if the value has a part that cannot be copied."""

    __slots__ = ("_clones", "_given", "_original", "value")

    def __init__(self, value: Any) -> None:
        try:
            self._clones: Final = Clones.of(value)
        except UncopyableError as error:
            raise refusal(error, value) from None
        self._original: Final = value
        self._given: Final = self._clones.by_original.get(id(value), value)
        self.value: Any = self._given
        """The copy. It can be replaced."""

    @property
    def is_bare(self) -> bool:
        """Whether nothing in the value can be changed in place, as in a number."""
        return self._given is self._original

    def apply(self, shared: Any, accept: Callable[[Any], object]) -> DeadCopy:
        """Make all the copy's changes in the value that the key has now, or none of them.

        If there are any, `accept` gets the changed value, which is another object if the block has
        replaced it. It can refuse that with an exception. Raises `ConflictError`.
        """
        changes, dead_copy = self._read_clones()
        is_replaced = self.value is not self._given
        if is_replaced and shared is not self._original:
            raise ConflictError("the whole value")
        watched = self._changes_of_watched()
        if changes or is_replaced or watched:
            commit = Commit(self._clones, self._original, shared, self.value, changes)
            try:
                commit.make(accept, watched, is_replaced=is_replaced)
            except UncopyableError as error:
                raise refusal(error, self.value) from None
        self._clones.watched.clear()
        return dead_copy

    def discard(self) -> None:
        """Unless it was applied, undo the changes of objects that have kept their identity."""
        for shape, part, old, new in self._changes_of_watched():
            Write(shape, part, old, edit_between(shape, old, new)).undo()
        self._clones.watched.clear()

    def _changes_of_watched(self) -> list[Change]:
        if not (watched := self._clones.watched):
            return []
        return [change for parts, before in watched for change in changes_since(before, parts)]

    def _read_clones(self) -> tuple[list[BlockChange], DeadCopy]:
        """Find what the block has changed."""
        changes, dead_copy, field_count = [], DeadCopy(self.value, []), 0
        for batch in self._clones.batches:
            now = Reading(batch.shape, batch.clones)
            for index in batch.given.changed_indexes(now):
                old, new = batch.given.fields(index), now.fields(index)
                change = Change(batch.shape, batch.clones[index], old, new)
                changes.append(BlockChange(batch, index, change))
            field_count += len(now.children)
            if field_count <= _DEAD_FIELDS:
                dead_copy.readings.append((batch.clones, now))
        return changes, dead_copy
