"""The change of one part, which can be made and undone.

An edit touches only the fields that differ. A handler in a thread can change the same part at any
moment, and a write of all fields would erase that change.
"""

from itertools import chain, compress, count, filterfalse, repeat
from operator import is_not, ne
from typing import Any, NamedTuple

from shard_coordinator.stored.transactions.readings import are_identical, changed_fields
from shard_coordinator.stored.transactions.shapes import MISSING, Shape


class Splice(NamedTuple):
    """Replaces a range of a sequence."""

    start: int
    stop: int
    children: list[Any]

    def replaced(self, fields: Any) -> list[Any]:
        """Return the children that the edit takes out of a part that has these fields."""
        return list(fields[self.start : self.stop])

    def inverse(self, fields: Any) -> Splice:
        """Return the edit that undoes this one in a part that has these fields."""
        return Splice(self.start, self.start + len(self.children), self.replaced(fields))

    def conflict(self, before: Any, now: Any) -> str | None:
        """Name what both this edit and the step from `before` to `now` change."""
        is_same = len(before) == len(now) and are_identical(before, now)
        return None if is_same else "a list"

    def write(self, shape: Shape, part: Any) -> None:
        """Change the part."""
        shape.splice(part, *self)


class Update(NamedTuple):
    """Sets or removes named fields, and then moves some to the end. A dict's order is saved too."""

    names: list[Any]
    children: list[Any]
    moved: list[Any]

    def replaced(self, fields: Any) -> list[Any]:
        """Return the children that the edit takes out of a part that has these fields."""
        return [*map(fields.get, self.names, repeat(MISSING))]

    def inverse(self, fields: Any) -> Update:
        """Return the edit that undoes this one in a part that has these fields."""
        keeps_order = not self.moved and all(child is not MISSING for child in self.children)
        return Update(self.names, self.replaced(fields), [] if keeps_order else list(fields))

    def conflict(self, before: Any, now: Any) -> str | None:
        """Name what both this edit and the step from `before` to `now` change."""
        for name in self.names:
            if before.get(name, MISSING) is not now.get(name, MISSING):
                return f"the field {name!r:.60}"
        return None

    def write(self, shape: Shape, part: Any) -> None:
        """Change the part."""
        for name, child in zip(self.names, self.children, strict=True):
            if child is MISSING:
                shape.remove(part, name)
            else:
                shape.put(part, name, child)
        for name in self.moved if shape.is_ordered else ():
            if name in part:
                part[name] = part.pop(name)


Edit = Splice | Update


class Write(NamedTuple):
    """An edit, and the part that it is for."""

    shape: Shape
    part: Any
    fields: Any  # of the part, before the edit
    edit: Edit

    def make(self) -> None:
        """Change the part."""
        self.edit.write(self.shape, self.part)

    def undo(self) -> None:
        """Give the part its former fields."""
        self.edit.inverse(self.fields).write(self.shape, self.part)


def edit_between(shape: Shape, old: Any, new: Any) -> Edit:
    """Return the edit that turns one set of fields into another."""
    if shape.has_names:
        changes = changed_fields(old, new)
        moved = _moved(old, new, changes) if shape.is_ordered else []
        return Update(list(changes), list(changes.values()), moved)
    shorter = min(len(old), len(new))
    start = next(compress(count(), map(is_not, old, new)), shorter)
    kept = next(compress(count(), map(is_not, reversed(old), reversed(new))), shorter)
    kept = min(kept, shorter - start)
    return Splice(start, len(old) - kept, new[start : len(new) - kept])


def _moved(old: dict[Any, Any], new: dict[Any, Any], changes: dict[Any, Any]) -> list[Any]:
    """Return the names from the first one on that the changes alone would put in a wrong place."""
    if [*old] == [*new][: len(old)]:
        return []
    order = chain(filter(new.__contains__, old), filterfalse(old.__contains__, changes))
    start = next(compress(count(), map(ne, order, new)), None)
    return [] if start is None else list(new)[start:]
