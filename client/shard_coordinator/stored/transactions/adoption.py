"""Puts originals in the place of clones, in whatever a block has assigned.

A record that the block has moved must arrive as the original, which other code may hold. A part
that the block has created joins the shared value itself, but it too may have clones in it.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Any, Final

from shard_coordinator.stored.transactions.edits import Edit, Update, Write, edit_between
from shard_coordinator.stored.transactions.readings import (
    Reading,
    are_identical,
    may_be_parts,
    unseen,
)
from shard_coordinator.stored.transactions.shapes import (
    TUPLE,
    require_constant,
    shape_of,
    tuple_like,
)


class Adoption:
    """Takes pairs of a clone's `id` and its original, and reads them only if it needs one."""

    __slots__ = ("_adopted", "_originals", "writes")

    def __init__(self, originals: Iterable[tuple[int, Any]]) -> None:
        self.writes: Final[list[Write]] = []
        """For the new parts that hold clones."""
        self._originals: Final = iter(originals)
        self._adopted: Final[dict[int, Any]] = {}  # by the `id` of a clone or of a new part

    def of_edit(self, edit: Edit) -> Edit:
        """Return the edit of a clone as one for its original."""
        if isinstance(edit, Update):
            require_constant(edit.names)
        children = self.of_children(edit.children)
        return edit if children is edit.children else edit._replace(children=children)

    def of_children(self, children: list[Any]) -> list[Any]:
        """Return what the shared value gets in place of each of these objects."""
        if not (is_part := may_be_parts(children)):
            return children
        self._adopted.update(self._originals)
        for child in unseen([*compress(children, is_part)], self._adopted):
            self._adopt(child)
        return [*map(self._adopted.get, map(id, children), children)]

    def _adopt(self, part: Any) -> None:
        if (shape := shape_of(type(part))) is None or id(part) in self._adopted:
            return
        reading = Reading(shape, [part])
        require_constant(reading.names)
        if shape is TUPLE:
            self._adopted[id(part)] = tuple_like(part, self.of_children(reading.children))
            return
        self._adopted[id(part)] = part
        children = self.of_children(reading.children)
        if not are_identical(children, reading.children):
            fields = reading.fields(0)
            adopted = dict(zip(fields, children, strict=True)) if shape.has_names else children
            self.writes.append(Write(shape, part, fields, edit_between(shape, fields, adopted)))
