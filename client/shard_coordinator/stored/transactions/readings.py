"""Reads many parts at once, and finds those that have changed since.

A value of 1 MB has about 100,000 fields, and a Python statement for each would block the event loop
for too long. So the fields of many parts go into flat lists, which `map` and `itertools` handle.

Names and children are compared by identity. `==` would take 1 for True, and descend into them.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate, compress, pairwise, repeat, starmap
from operator import is_, not_
from typing import Any

from shard_coordinator.stored.transactions.copiers import Copier, copier_of
from shard_coordinator.stored.transactions.shapes import MISSING, Named, Shape, flatten
from shard_coordinator.stored.transactions.shared_types import SCALARS


class Reading:
    """The fields that some parts of one type have at one moment.

    For `[{"a": 1, "b": 2}, {"c": 3}]`, `sizes` is `[2, 1]`, `names` is `["a", "b", "c"]`, and
    `children` is `[1, 2, 3]`. Sequences have no `names`.
    """

    __slots__ = ("children", "names", "shape", "sizes")

    def __init__(self, shape: Shape, parts: list[Any]) -> None:
        self.shape = shape
        self.sizes, self.names, self.children = shape.read(parts)

    def with_children_of(self, parts: list[Any]) -> Reading:
        """Return the reading of parts that have the same names and sizes as in this one."""
        reading = Reading.__new__(Reading)
        reading.shape, reading.sizes, reading.names = self.shape, self.sizes, self.names
        reading.children = self.shape.children(parts)
        return reading

    def spans(self) -> Iterator[slice]:
        """Yield the range that each part has in `names` and `children`."""
        return starmap(slice, pairwise(accumulate(self.sizes, initial=0)))

    def fields(self, index: int) -> Any:
        """Return one part's fields, as a dict or a list."""
        start = sum(self.sizes[:index])
        span = slice(start, start + self.sizes[index])
        if not isinstance(self.shape, Named):
            return self.children[span]
        # A thread may have added a field while the lists were read.
        return dict(zip(self.names[span], self.children[span], strict=False))

    def changed_indexes(self, later: Reading) -> list[int]:
        """Return the indexes of the parts that differ in a later reading."""
        if (
            self.sizes == later.sizes
            and all(map(is_, self.children, later.children))
            and all(map(is_, self.names, later.names))
        ):
            return []
        if len(self.sizes) == 1:
            return [] if self._is_only_reordered(later, 0) else [0]
        return [
            index
            for index, (old, new) in enumerate(zip(self.spans(), later.spans(), strict=True))
            if not self._is_same_part(later, index, old, new)
        ]

    def _is_same_part(self, later: Reading, index: int, old: slice, new: slice) -> bool:
        if self.sizes[index] != later.sizes[index]:
            return False
        has_same_children = are_identical(self.children[old], later.children[new])
        if are_identical(self.names[old], later.names[new]):
            return has_same_children
        return self._is_only_reordered(later, index)

    def _is_only_reordered(self, later: Reading, index: int) -> bool:
        """Whether the part is a set or a record whose fields differ in nothing but their order."""
        if self.shape.is_ordered or self.sizes[index] != later.sizes[index]:
            return False
        old, new = self.fields(index), later.fields(index)
        return are_identical(old.values(), map(new.get, old, repeat(MISSING)))


def are_identical(first: Iterable[Any], second: Iterable[Any]) -> bool:
    """Whether two series of equal length have the same objects."""
    return all(map(is_, first, second))


def part_flags(objects: list[Any]) -> list[bool]:
    """Return for each object whether it is a part. The list is empty if none is."""
    if SCALARS.issuperset(map(type, objects)):
        return []
    part_types = set(filter(copier_of, set(map(type, objects))))
    return [*map(part_types.__contains__, map(type, objects))] if part_types else []


def parts_among(objects: list[Any]) -> list[Any]:
    """Return the objects without the leaves."""
    return [*compress(objects, flags)] if (flags := part_flags(objects)) else []


def parts_only_in(objects: list[Any], others: Iterable[Any]) -> list[Any]:
    """Return the parts among the objects that are not among the others."""
    if not (parts := parts_among(objects)):
        return []
    return _not_in(set(map(id, others)), parts)


def by_copier(objects: list[Any]) -> list[tuple[Copier, list[Any]]]:
    """Return the parts among the objects, in a group for each type."""
    kinds, groups = dict.fromkeys(map(type, objects)), []
    for kind in kinds:
        if (copier := copier_of(kind)) is None:
            continue
        if len(kinds) == 1:
            return [(copier, objects)]
        groups.append((copier, [*compress(objects, map(is_, map(type, objects), repeat(kind)))]))
    return groups


def unseen(objects: list[Any], seen: dict[int, Any]) -> list[Any]:
    """Return each of the objects once, unless its `id` is in `seen`."""
    found = dict(zip(map(id, objects), objects, strict=True))
    for known in found.keys() & seen.keys():
        del found[known]
    return [*found.values()]


def replaced(objects: list[Any], replacements: dict[int, Any]) -> list[Any]:
    """Return the replacement of each object, by its `id`, or else the object itself."""
    return [*map(replacements.get, map(id, objects), objects)]


class Search:
    """Finds and reads all parts of some values. It does not descend into `without`."""

    __slots__ = ("found", "readings")

    def __init__(self, values: list[Any], without: Iterable[Any] = ()) -> None:
        self.found: dict[int, Any] = {}
        """The parts, by their `id`."""
        self.readings: list[tuple[Reading, list[Any]]] = []
        """Each with the parts that it is of."""
        excluded, level = set(map(id, without)), parts_among(values)
        while level := unseen(level, self.found):
            self.found.update(zip(map(id, level), level, strict=True))
            level = parts_among([*flatten(starmap(self._read, by_copier(level)))])
            if excluded:
                level = _not_in(excluded, level)

    def _read(self, copier: Copier, parts: list[Any]) -> list[Any]:
        """Return the children and the keys of the parts."""
        held = [] if copier.sealed is None else [*flatten(map(copier.sealed.owned, parts))]
        for shape in copier.shapes:
            reading = Reading(shape, parts)
            self.readings.append((reading, parts))
            held += reading.children
            if shape.has_keys:
                held += reading.names
        return held


def _not_in(ids: set[int], objects: list[Any]) -> list[Any]:
    return [*compress(objects, map(not_, map(ids.__contains__, map(id, objects))))]


def parts_in(*values: Any, without: Iterable[Any] = ()) -> dict[int, Any]:
    """Return all parts of the values by their `id`. See `Search`."""
    return Search(list(values), without).found
