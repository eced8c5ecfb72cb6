"""A private copy of a value, whose changes can later be made to the original's own objects.

The original is not replaced by the copy. Other requests, sockets and tasks hold it or its parts,
and their later changes would be lost. Unknown fields also follow the identity of their record. So
each part has a *clone*, and a clone's changed fields are written back into its original.

Other code may change the original meanwhile. Both changes stay, unless one would erase the other:
both have changed one field or one list, or one has changed a part that the other has removed.
"""

from collections.abc import Callable, Iterator
from itertools import chain, compress, repeat
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.adoption import Adoption
from shard_coordinator.stored.transactions.edits import Write, edit_between
from shard_coordinator.stored.transactions.readings import (
    Reading,
    by_shape,
    may_be_parts,
    parts_in,
    unseen,
)
from shard_coordinator.stored.transactions.shapes import (
    TUPLE,
    Shape,
    require_constant,
    shape_of,
    tuple_like,
)

_BATCH_PARTS: Final = 256  # in a batch that has changed, each part is compared by itself
_WATCHED_FIELDS: Final = 2000  # of a copy whose block has ended; those nearest to its root


class ConflictError(Exception):
    """Other code has changed what the draft changes too. The message names it."""


class _Batch:
    """Parts of one type, which were all found in the parts of `parent`."""

    __slots__ = ("before", "clones", "given", "originals", "parent", "shape")

    def __init__(
        self, shape: Shape, originals: list[Any], clones: list[Any], parent: _Batch | None
    ) -> None:
        self.shape: Final = shape
        self.originals: Final = originals
        self.clones: Final = clones
        self.parent: Final = parent
        # A thread may have changed an original since it was copied, unless that is a tuple.
        self.before: Final = Reading(shape, originals if shape is TUPLE else clones)
        """The fields of the originals, when they were copied."""
        self.given = self.before
        """The fields of the clones, when the block began."""


class DeadCopy(NamedTuple):
    """A copy whose changes have been applied."""

    value: Any
    watched: list[tuple[list[Any], Reading]]  # some clones, and their last fields

    def is_changed(self, shared: Any) -> bool:
        """Whether it was changed afterwards. In a large one, most changes are not found."""
        changed = {id(one) for clones, last in self.watched for one in last.changed_since(clones)}
        # What the block has taken out of the value is the program's own, and what the program has
        # put into the shared value since then is saved.
        changed = changed and changed & parts_in(self.value).keys()
        return bool(changed and changed - parts_in(shared).keys())


class Draft:
    """The copy. Raises TypeError if the value has a part that cannot be copied."""

    __slots__ = ("_batches", "_clones", "_given", "_original", "value")

    def __init__(self, value: Any) -> None:
        self._batches: Final[list[_Batch]] = []  # those near the root come first
        self._clones: Final[dict[int, Any]] = {}  # by the `id` of the original
        self._original: Final = value
        if (shape := shape_of(type(value))) is not None:
            self._copy(shape, [value], None)
        for batch in self._batches:  # the list grows meanwhile
            self._fill(batch)
        self._given: Final = self._clones.get(id(value), value)
        self.value: Any = self._given
        """The copy. It can be replaced."""

    @property
    def is_bare(self) -> bool:
        """Whether nothing in the value can be changed in place, as in a number."""
        return self._given is self._original

    def _copy(self, shape: Shape, parts: list[Any], parent: _Batch | None) -> list[Any]:
        """Return shallow clones."""
        if shape is TUPLE:
            items = [*chain.from_iterable(parts)]
            self._clones_of([*compress(items, may_be_parts(items))], parent)
            clone_of = self._clones.get
            clones = [tuple_like(one, [*map(clone_of, map(id, one), one)]) for one in parts]
        else:
            clones = shape.copy(parts)
        self._clones.update(zip(map(id, parts), clones, strict=True))
        for start in range(0, len(parts), _BATCH_PARTS):
            span = slice(start, start + _BATCH_PARTS)
            self._batches.append(_Batch(shape, parts[span], clones[span], parent))
        return clones

    def _clones_of(self, objects: list[Any], parent: _Batch | None) -> list[Any]:
        """Return the clone of each part, and each leaf itself."""
        groups = by_shape(unseen(objects, self._clones))
        # Tuples come last, because they copy their items at once, which may be in another group.
        for shape, parts in sorted(groups, key=lambda group: group[0] is TUPLE):
            clones = self._copy(shape, parts, parent)
            if len(parts) == len(objects):  # as in most lists of records
                return clones
        return [*map(self._clones.get, map(id, objects), objects)]

    def _fill(self, batch: _Batch) -> None:
        """Replace the children of shallow clones by their own clones."""
        shape, before = batch.shape, batch.before
        require_constant(before.names)
        if not (is_part := may_be_parts(before.children)):
            return
        if shape is not TUPLE:
            children = self._clones_of([*compress(before.children, is_part)], batch)
            owners = chain.from_iterable(map(repeat, batch.clones, before.sizes))
            names = before.names or chain.from_iterable(map(range, before.sizes))
            shape.put_all(compress(owners, is_part), compress(names, is_part), children)
        batch.given = before.with_children_of(batch.clones)

    def apply(self, shared: Any, accept: Callable[[Any], object]) -> DeadCopy:
        """Make all the copy's changes in the value that the key has now, or none of them.

        If there are any, `accept` gets the changed value, which is another object if the block has
        replaced it. It can refuse that with an exception. Raises `ConflictError`.
        """
        adoption = Adoption(self._originals())
        writes: list[Write] = []
        changed_batches, watched, field_count = [], [], 0
        for batch in self._batches:
            reading = Reading(batch.shape, batch.clones)
            if indexes := batch.given.changed_in(reading):
                writes += [_write_of(batch, reading, index, adoption) for index in indexes]
                changed_batches.append(batch)
            field_count += len(reading.children)
            if field_count <= _WATCHED_FIELDS:
                watched.append((batch.clones, reading))
        if writes:
            self._require_present(shared, writes, changed_batches)
        new = shared
        if self.value is not self._given:
            if shared is not self._original:
                raise ConflictError("the whole value")
            [new] = adoption.of_children([self.value])
        if writes or new is not shared:
            self._write(shared, new, writes + adoption.writes, accept)
        return DeadCopy(self.value, watched)

    def _originals(self) -> Iterator[tuple[int, Any]]:
        pairs = (zip(map(id, one.clones), one.originals, strict=True) for one in self._batches)
        return chain.from_iterable(pairs)

    def _require_present(self, shared: Any, writes: list[Write], batches: list[_Batch]) -> None:
        """Raise if other code has taken a part that the block changes out of the value."""
        ancestors = set()
        for batch in batches:
            ancestor = batch.parent
            while ancestor is not None and ancestor not in ancestors:
                ancestors.add(ancestor)
                ancestor = ancestor.parent
        if shared is self._original and not any(map(_changed_by_others, ancestors)):
            return
        _require_in(shared, {id(write.part) for write in writes})

    def _write(
        self, shared: Any, new: Any, writes: list[Write], accept: Callable[[Any], object]
    ) -> None:
        at_risk: set[int] = set()  # the parts that others have changed, if the block removes any
        if new is not shared or any(map(self._removes_part, writes)):
            at_risk = {id(part) for batch in self._batches for part in _changed_by_others(batch)}
        if at_risk:
            at_risk &= parts_in(shared).keys()
            at_risk |= self._kept_by_block(writes)  # each side may have removed one way to a part
        made = []
        try:
            for write in writes:
                write.make()
                made.append(write)
            _require_in(new, at_risk)
            accept(new)
        except BaseException:
            for write in reversed(made):
                write.undo()
            raise

    def _kept_by_block(self, writes: list[Write]) -> set[int]:
        """Return the `id`s of the written originals whose clones are still in the copy."""
        in_copy, written = parts_in(self.value), (id(write.part) for write in writes)
        return {one for one in written if one in self._clones and id(self._clones[one]) in in_copy}

    def _removes_part(self, write: Write) -> bool:
        return not self._clones.keys().isdisjoint(map(id, write.edit.replaced(write.fields)))


def _write_of(batch: _Batch, reading: Reading, index: int, adoption: Adoption) -> Write:
    """Return the write that repeats a clone's changes in its original."""
    shape, original, given = batch.shape, batch.originals[index], batch.given.fields(index)
    edit = adoption.of_edit(edit_between(shape, given, reading.fields(index)))
    before = given if batch.before is batch.given else batch.before.fields(index)
    now = shape.fields(original)
    if (conflict := edit.conflict(before, now)) is not None:
        raise ConflictError(conflict)
    return Write(shape, original, now, edit)


def _require_in(value: Any, part_ids: set[int]) -> None:
    if part_ids and not part_ids <= parts_in(value).keys():
        raise ConflictError("a record")


def _changed_by_others(batch: _Batch) -> list[Any]:
    return batch.before.changed_since(batch.originals)
