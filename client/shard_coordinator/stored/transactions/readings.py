"""Reads many parts at once, and finds those that have changed since.

A value of 1 MB has about 100,000 fields, and a Python statement for each would block the event loop
for too long. So the fields of many parts go into flat lists, which `map` and `itertools` handle.

Children are compared by identity. `==` would take 1 for True, and would descend into them.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, compress, repeat
from operator import is_, is_not, not_
from typing import Any, Final

from shard_coordinator.stored.transactions.shapes import MISSING, SCALARS, Shape, shape_of

_flatten: Final = chain.from_iterable


class Reading:
    """The fields that some parts of one shape have at one moment."""

    __slots__ = ("children", "names", "shape", "sizes")

    def __init__(self, shape: Shape, parts: list[Any]) -> None:
        views = shape.views(parts)
        self.shape: Final = shape
        self.sizes = [*map(len, views)]
        self.names = [*_flatten(views)] if shape.has_names else []
        self.children = _children_of(shape, views)

    def with_children_of(self, parts: list[Any]) -> Reading:
        """Return the reading of parts that have the same names and sizes as in this one."""
        reading = Reading(self.shape, [])
        reading.sizes, reading.names = self.sizes, self.names
        reading.children = _children_of(self.shape, self.shape.views(parts))
        return reading

    def fields(self, index: int) -> Any:
        """Return one part's fields, as a dict or a list."""
        start = sum(self.sizes[:index])
        span = slice(start, start + self.sizes[index])
        if not self.shape.has_names:
            return self.children[span]
        # A thread may have added a field between the two passes.
        return dict(zip(self.names[span], self.children[span], strict=False))

    def changed_in(self, later: Reading) -> list[int]:
        """Return the indexes of the parts that differ."""
        has_same_places = self.sizes == later.sizes and self.names == later.names
        if has_same_places and are_identical(self.children, later.children):
            return []
        changed, start, later_start = [], 0, 0
        for index, size in enumerate(self.sizes):
            later_size = later.sizes[index]
            old, new = slice(start, start + size), slice(later_start, later_start + later_size)
            start, later_start = old.stop, new.stop
            if size != later_size:
                is_same = False
            elif self.names[old] == later.names[new]:
                is_same = are_identical(self.children[old], later.children[new])
            else:
                is_reordered = not changed_fields(self.fields(index), later.fields(index))
                is_same = is_reordered and not self.shape.is_ordered
            if not is_same:
                changed.append(index)
        return changed

    def changed_since(self, parts: list[Any]) -> list[Any]:
        """Return those of the parts that no longer have these fields."""
        return [parts[index] for index in self.changed_in(Reading(self.shape, parts))]


def _children_of(shape: Shape, views: list[Any]) -> list[Any]:
    return [*_flatten(map(dict.values, views) if shape.has_names else views)]


def are_identical(first: Iterable[Any], second: Iterable[Any]) -> bool:
    """Whether two series of equal length have the same objects."""
    return all(map(is_, first, second))


def changed_fields(old: dict[Any, Any], new: dict[Any, Any]) -> dict[Any, Any]:
    """Return the fields that differ, with their new children. A removed one has `MISSING`."""
    is_changed = map(is_not, new.values(), map(old.get, new, repeat(MISSING)))
    changes = dict(compress(new.items(), is_changed))
    kept_count = len(new) - len(changes) + sum(map(old.__contains__, changes))
    if kept_count < len(old):
        changes |= dict.fromkeys(old.keys() - new.keys(), MISSING)
    return changes


def may_be_parts(children: list[Any]) -> list[bool]:
    """Return for each child whether it is no scalar. The list is empty if all are scalars."""
    if SCALARS.issuperset(map(type, children)):
        return []
    return [*map(not_, map(SCALARS.__contains__, map(type, children)))]


def by_shape(objects: list[Any]) -> Iterator[tuple[Shape, list[Any]]]:
    """Yield the parts among the objects, in a group for each type."""
    kinds = set(map(type, objects))
    for kind in kinds:
        if (shape := shape_of(kind)) is None:
            continue
        is_of_kind = map(is_, map(type, objects), repeat(kind))
        yield shape, objects if len(kinds) == 1 else [*compress(objects, is_of_kind)]


def unseen(objects: list[Any], seen: dict[int, Any]) -> list[Any]:
    """Return each of the objects once, unless its `id` is in `seen`."""
    found = dict(zip(map(id, objects), objects, strict=True))
    for known in found.keys() & seen.keys():
        del found[known]
    return [*found.values()]


def parts_in(value: Any) -> dict[int, Any]:
    """Return all parts of the value by their `id`, and perhaps some leaves."""
    found: dict[int, Any] = {}
    level = [value]
    while new := unseen([*compress(level, may_be_parts(level))], found):
        found.update(zip(map(id, new), new, strict=True))
        readings = (Reading(shape, parts) for shape, parts in by_shape(new))
        level = [*_flatten(reading.children for reading in readings)]
    return found
