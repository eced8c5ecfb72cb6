"""Makes a block's changes in the shared value, beside those of other code.

Both changes stay, unless one would erase the other or change its meaning:

- both sides have changed one field or one list;
- one side has changed a part that the other has removed, or has moved to another place.

Finding the changes of other code takes a pass over the whole value, so it is done only where they
can matter.
"""

from collections.abc import Callable
from itertools import chain, starmap
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.adoption import Adoption
from shard_coordinator.stored.transactions.cached_properties import (
    Result,
    drop_outdated,
    filled_names,
    results_in,
    without_results,
)
from shard_coordinator.stored.transactions.changes import (
    Change,
    changes_since,
    moves_any,
)
from shard_coordinator.stored.transactions.clones import Batch, Clones
from shard_coordinator.stored.transactions.copiers import copier_of
from shard_coordinator.stored.transactions.edits import (
    ConflictError,
    Write,
    edit_between,
    make_all,
)
from shard_coordinator.stored.transactions.readings import (
    Reading,
    Search,
    parts_in,
    parts_only_in,
    replaced,
)
from shard_coordinator.stored.transactions.shapes import Attributes, Shape, flatten


class BlockChange(NamedTuple):
    """The change of a clone, and where its original is."""

    batch: Batch
    position: int
    change: Change

    @property
    def original(self) -> Any:
        """The part that gets the same change."""
        return self.batch.originals[self.position]


class Commit:
    """`original` is the value that was copied, and `shared` the one that the key has now."""

    def __init__(
        self, clones: Clones, original: Any, shared: Any, copy: Any, changes: list[BlockChange]
    ) -> None:
        self._clones: Final = clones
        self._original: Final = original
        self._shared: Final = shared
        self._copy: Final = copy
        self._changes = changes
        self._adoption: Final = Adoption(clones.originals())
        self._changes_of_others: list[Change] | None = None

    def make(
        self, accept: Callable[[Any], object], watched: list[Change], *, is_replaced: bool
    ) -> None:
        """See `Draft.apply`. The `watched` changes have already been made in place."""
        results = self._set_results_aside() if self._clones.has_cached_properties else []
        writes = [*map(self._write_of, self._changes)]
        for change in watched:
            self._adoption.adopt_fields(change.shape, change.part)
        [new] = self._adoption.of_children([self._copy]) if is_replaced else [self._shared]
        require_nothing_lost = self._guard_displaced(writes, new)
        self._require_left_in_place(writes)
        undo = self._write(writes + self._adoption.writes)
        try:
            require_nothing_lost()
            accept(new)
        except BaseException:
            undo()
            raise
        if results:
            drop_outdated(results)

    def _others(self) -> list[Change]:
        """Return what other code has changed in the originals, other than by reading them."""
        if self._changes_of_others is None:
            changes = flatten(map(_changes_in, self._clones.batches))
            self._changes_of_others = [*filter(None, map(without_results, changes))]
        return self._changes_of_others

    # The writes

    def _set_results_aside(self) -> list[Result]:
        """Return the cached properties that other code has read. Drop the block's, if in doubt."""
        batches = filter(_has_cached_properties, self._clones.batches)
        changes_of_others = flatten(map(_changes_in, batches))
        results = [result for change in changes_of_others for result in results_in(change)]
        has_filled = any(filled_names(one.change) for one in self._changes)
        if has_filled and (results or self._others()):
            rest = [(one, without_results(one.change)) for one in self._changes]
            self._changes = [one._replace(change=change) for one, change in rest if change]
        return results

    def _write_of(self, one: BlockChange) -> Write:
        """Return the write that repeats a clone's changes in its original."""
        batch, original = one.batch, one.original
        shape, _, given, changed = one.change
        edit = self._adoption.of_edit(shape, original, edit_between(shape, given, changed))
        before = given if batch.before is batch.given else batch.before.fields(one.position)
        now = shape.fields(original)
        if (conflict := edit.conflict(before, now)) is not None:
            raise ConflictError(conflict)
        return Write(shape, original, now, edit)

    # Parts that the block has changed, and other code may have removed or moved

    def _require_left_in_place(self, writes: list[Write]) -> None:
        if self._shared is self._original and not any(map(_changes_in, self._ancestors())):
            return
        written = [write.part for write in writes]
        _require_in(self._shared, set(map(id, written)))
        others = self._others() + _replacement(self._original, self._shared)
        _require_unmoved(others, self._shared, written)

    def _ancestors(self) -> set[Batch]:
        """Return the batches through which the changed parts were found."""
        ancestors = set()
        for change in self._changes:
            ancestor = change.batch.parent
            while ancestor is not None and ancestor not in ancestors:
                ancestors.add(ancestor)
                ancestor = ancestor.parent
        return ancestors

    # Parts that other code has changed, and the block may have removed or moved

    def _guard_displaced(self, writes: list[Write], new: Any) -> Callable[[], None]:
        """Check what can be checked before the writes, and return the check that follows them."""
        leaving = [*flatten(write.edit.leaving(write.fields) for write in writes)]
        if new is not self._shared:
            leaving.append(self._shared)
        if not leaving:
            return lambda: None
        # A thread can change these between the search for conflicts and the writes. What the
        # block has put into a new part stays in the value, as do most items of a filtered list.
        staying = flatten(write.edit.children for write in self._adoption.writes)
        departing = Search(leaving, without=chain([new], staying)).readings
        self._require_none_moved()
        must_stay = self._parts_that_must_stay(writes)

        def require_nothing_lost() -> None:
            changed = [change.part for change in flatten(starmap(changes_since, departing))]
            if parts_only_in(changed, (write.part for write in writes)):
                raise ConflictError("a record")
            _require_in(new, must_stay)

        return require_nothing_lost

    def _require_none_moved(self) -> None:
        if not (changed := [change.part for change in self._others()]):
            return
        [given] = replaced([self._original], self._clones.by_original)
        ours = [one.change for one in self._changes] + _replacement(given, self._copy)
        _require_unmoved(ours, self._copy, replaced(changed, self._clones.by_original))

    def _parts_that_must_stay(self, writes: list[Write]) -> set[int]:
        """Return the `id`s of the changed parts that their own side has kept in the value."""
        if not (changed := {id(change.part) for change in self._others()}):
            return set()
        kept_by_others = changed & parts_in(self._shared).keys()
        # Each side may have removed one of two ways to a part that the block has changed.
        in_copy, clones = parts_in(self._copy), self._clones.by_original
        kept_by_block = {id(one.part) for one in writes if id(clones[id(one.part)]) in in_copy}
        return kept_by_others | kept_by_block

    # Writing

    def _write(self, writes: list[Write]) -> Callable[[], None]:
        """Make the writes, and return the function that undoes them."""
        if not (self._adoption.with_keys or self._clones.with_keys):
            make_all(writes)
            return lambda: _undo(writes)
        # Dicts and sets whose keys are parts come first, while those have their former hashes.
        with_keys = self._containers_with_keys()
        first = [write for write in writes if id(write.part) in with_keys]
        later = [write for write in writes if id(write.part) not in with_keys]

        def undo() -> None:
            _undo(later)
            _hash_again(with_keys)
            _undo(first)

        make_all(first + later)
        try:
            _hash_again(with_keys)
        except BaseException:  # a key's own `__hash__`
            undo()
            raise
        return undo

    def _containers_with_keys(self) -> dict[int, tuple[Shape, Any]]:
        found = {id(part): (shape, part) for shape, part in self._adoption.with_keys}
        for batch in self._clones.with_keys:
            found |= {id(part): (batch.shape, part) for part in batch.originals}
        return found


def _changes_in(batch: Batch) -> list[Change]:
    return changes_since(batch.before, batch.originals)


def _has_cached_properties(batch: Batch) -> bool:
    return isinstance(batch.shape, Attributes) and bool(batch.shape.cached_properties)


def _replacement(old: Any, new: Any) -> list[Change]:
    """Describe a new value of the same type as a change of the former one."""
    if new is old or type(new) is not type(old) or (copier := copier_of(type(old))) is None:
        return []
    return [Change(shape, old, shape.fields(old), shape.fields(new)) for shape in copier.shapes]


def _require_in(value: Any, part_ids: set[int]) -> None:
    if part_ids and not part_ids <= parts_in(value).keys():
        raise ConflictError("a record")


def _require_unmoved(changes: list[Change], root: Any, parts: list[Any]) -> None:
    if moves_any(changes, root, parts):
        raise ConflictError("a record or a list that one of them has moved")


def _undo(writes: list[Write]) -> None:
    for write in reversed(writes):
        write.undo()


def _hash_again(containers: dict[int, tuple[Shape, Any]]) -> None:
    """Repair the dicts and sets in which a write has changed the hash of a key."""
    for shape, part in containers.values():
        reading = Reading(shape, [part])
        if not all(map(part.__contains__, reading.names)):
            shape.refill(part, reading.names, reading.children)
