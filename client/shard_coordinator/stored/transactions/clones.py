"""Makes the copy of a value: a *clone* of each part, and a record of what each held.

The copy grows level by level. The parts of one type get shallow clones, which still hold the
original children, and form a *batch*. Filling a batch clones those children in turn.
"""

from collections.abc import Iterator
from itertools import compress, repeat
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.copiers import Copier, copier_of
from shard_coordinator.stored.transactions.identities import keeping_identity
from shard_coordinator.stored.transactions.readings import (
    Reading,
    are_identical,
    by_copier,
    part_flags,
    parts_among,
    replaced,
    unseen,
)
from shard_coordinator.stored.transactions.sealed import Sealed, UncopyableError
from shard_coordinator.stored.transactions.shapes import Shape, flatten

_BATCH_PARTS: Final = 256  # in a batch that has changed, each part is compared by itself


class Batch:
    """Parts of one type, which were all found in the parts of `parent`."""

    __slots__ = ("before", "clones", "given", "originals", "parent", "shape")

    def __init__(
        self, shape: Shape, originals: list[Any], clones: list[Any], parent: Batch | None
    ) -> None:
        self.shape: Final = shape
        self.originals: Final = originals
        self.clones: Final = clones
        self.parent: Final = parent
        # The shallow clones are read, because a thread may have changed an original since.
        self.before: Final = Reading(shape, clones)
        """The fields of the originals, when they were copied."""
        self.given = self.before
        """The fields of the clones, when the block began."""


class Watched(NamedTuple):
    """Records that keep their identity, and their attributes when the block began."""

    parts: list[Any]
    before: Reading


class Clones:
    """The copy of one value. Raises `UncopyableError`."""

    __slots__ = (
        "_frozen_with_keys",
        "_groups",
        "_known_parts",
        "_outside",
        "_root",
        "batches",
        "by_original",
        "has_cached_properties",
        "watched",
        "with_keys",
    )

    def __init__(self, value: Any, known_parts: frozenset[int] = frozenset()) -> None:
        self.batches: Final[list[Batch]] = []
        """Those near the root come first."""
        self.by_original: Final[dict[int, Any]] = {}
        """The clones, by the `id` of their original."""
        self.has_cached_properties = False
        self.watched: Final[list[Watched]] = []
        self.with_keys: Final[list[Batch]] = []
        """The batches of dicts and sets in which a key or an item has a clone."""
        self._groups: Final[list[tuple[list[Any], list[Any]]]] = []  # originals and their clones
        self._frozen_with_keys: Final[list[tuple[Any, Any]]] = []  # an original and its clone
        self._known_parts: Final = known_parts
        self._outside: Final[list[Any]] = []  # what references point to, if that had no clone
        self._root: Final = value
        self._clones_of([value], None)
        for batch in self.batches:  # the list grows meanwhile
            self._fill(batch)
        if self.with_keys or self._frozen_with_keys:
            self._replace_keys()

    @classmethod
    def of(cls, value: Any) -> Clones:
        """Copy the value, twice if a reference was met before the part that it points to."""
        first = cls(value)
        if not first._outside or first.by_original.keys().isdisjoint(map(id, first._outside)):
            return first
        return cls(value, frozenset(first.by_original))

    def originals(self) -> Iterator[tuple[int, Any]]:
        """Return the `id` of each clone, and its original."""
        pairs = (zip(map(id, clones), parts, strict=True) for parts, clones in self._groups)
        return flatten(pairs)

    def _clones_of(self, objects: list[Any], parent: Batch | None) -> list[Any]:
        """Return the clone of each part, which may still be shallow, and each leaf itself."""
        if _are_flat_tuples(objects):
            return objects
        groups = by_copier(unseen(objects, self.by_original))
        for copier, parts in groups:
            if copier.sealed is None:
                clones = self._copy(copier, parts, parent)
                if len(clones) == len(objects):  # as in most lists of records
                    return clones
        # Sealed parts come last. They copy their children at once, which may be in another group.
        for copier, parts in groups:
            if copier.sealed is not None:
                self._copy_sealed(copier, copier.sealed, parts, parent)
        return replaced(objects, self.by_original)

    def _copy(self, copier: Copier, parts: list[Any], parent: Batch | None) -> list[Any]:
        """Return shallow clones. If only some parts keep their identity, those are left out."""
        if copier.contents is None and copier.attributes is not None:
            is_root = parts[0] is self._root
            if shared := keeping_identity(copier.attributes, parts, is_root=is_root):
                self.watched.append(Watched(shared, Reading(copier.attributes, shared)))
                self._register(shared, shared)
                if len(shared) == len(parts):
                    return parts
                parts = unseen(parts, self.by_original)
        if copier.refusal is not None:
            if copier.are_values(parts):
                self._register(parts, parts)
                return parts
            raise UncopyableError(parts[0], copier.refusal)
        clones = copier.copy(parts)
        self._register(parts, clones)
        self._add_batches(copier, parts, clones, parent)
        return clones

    def _register(self, parts: list[Any], clones: list[Any]) -> None:
        self.by_original.update(zip(map(id, parts), clones, strict=True))
        self._groups.append((parts, clones))

    def _add_batches(
        self, copier: Copier, parts: list[Any], clones: list[Any], parent: Batch | None
    ) -> None:
        if copier.attributes is not None and copier.attributes.cached_properties:
            self.has_cached_properties = True
        for shape in copier.shapes:
            for start in range(0, len(parts), _BATCH_PARTS):
                span = slice(start, start + _BATCH_PARTS)
                self.batches.append(Batch(shape, parts[span], clones[span], parent))

    def _copy_sealed(
        self, copier: Copier, sealed: Sealed, parts: list[Any], parent: Batch | None
    ) -> None:
        """Make a new part for each that holds a clone, or that can have attributes."""
        if sealed.is_reference:
            for reference in parts:
                self._copy_reference(sealed, reference, parent)
            return
        inner = parts_among([*flatten(map(sealed.children, parts))])
        if are_identical(inner, self._clones_of(inner, parent)) and copier.attributes is None:
            return
        if not (parts := unseen(parts, self.by_original)):  # one can be the child of another
            return
        clones = [self._rebuilt(copier, [*sealed.children(part)], part) for part in parts]
        self._register(parts, clones)
        self._add_batches(copier, parts, clones, parent)
        if sealed.has_keys:
            self._frozen_with_keys.extend(zip(parts, clones, strict=True))

    def _rebuilt(self, copier: Copier, children: list[Any], part: Any) -> Any:
        clones = replaced(children, self.by_original)
        if copier.attributes is None and are_identical(children, clones):
            return part
        return copier.rebuild(part, clones)

    def _copy_reference(self, sealed: Sealed, reference: Any, parent: Batch | None) -> None:
        if id(reference) in self.by_original:
            return
        self.by_original[id(reference)] = reference  # a function can refer to itself
        self._clones_of([*sealed.owned(reference)], parent)
        targets = [*sealed.children(reference)]
        for target in parts_among(targets):
            copier = copier_of(type(target))
            if id(target) in self._known_parts or (copier is not None and copier.is_reference):
                self._clones_of([target], parent)
            elif id(target) not in self.by_original:
                self._outside.append(target)
        clones = replaced(targets, self.by_original)
        is_same = are_identical(targets, clones)
        self._register([reference], [reference if is_same else sealed.rebuild(reference, clones)])

    def _fill(self, batch: Batch) -> None:
        """Replace the children of shallow clones by their own clones."""
        before = batch.before
        keys = parts_among(before.names) if batch.shape.has_keys else []
        if keys and not are_identical(keys, self._clones_of(keys, batch)):
            self.with_keys.append(batch)
        if before.children is before.names or not (is_part := part_flags(before.children)):
            return
        children = self._clones_of([*compress(before.children, is_part)], batch)
        owners = flatten(map(repeat, batch.clones, before.sizes))
        names = before.names or flatten(map(range, before.sizes))
        batch.shape.put_all(compress(owners, is_part), compress(names, is_part), children)
        batch.given = before.with_children_of(batch.clones)

    def _replace_keys(self) -> None:
        """Put clones in the place of keys. That comes last, because a hash can use any child."""
        for batch in reversed(self.with_keys):
            shape, given = batch.shape, batch.given
            keys = replaced(given.names, self.by_original)
            for clone, span in zip(batch.clones, given.spans(), strict=True):
                shape.refill(clone, keys[span], given.children[span])
            batch.given = Reading(shape, batch.clones)
        for original, clone in self._frozen_with_keys:
            if not all(map(clone.__contains__, clone)):
                raise UncopyableError(original, "the hash of one of its keys differs in a copy")


def _are_flat_tuples(objects: list[Any]) -> bool:
    """Such keys and rows are common, and need not be looked up one by one."""
    if not objects or type(objects[0]) is not tuple or set(map(type, objects)) != {tuple}:
        return False
    return not part_flags([*flatten(objects)])
