"""Puts originals in the place of clones, in whatever a block has assigned.

A record that the block has moved must arrive as the original, which other code may hold. A part
that the block has created joins the shared value itself, but it too may have clones in it.
"""

from collections.abc import Iterable
from typing import Any, Final

from shard_coordinator.stored.transactions.copiers import Copier, copier_of
from shard_coordinator.stored.transactions.edits import Edit, Splice, Update, Write, edit_between
from shard_coordinator.stored.transactions.readings import (
    are_identical,
    by_copier,
    parts_among,
    replaced,
    unseen,
)
from shard_coordinator.stored.transactions.sealed import Sealed
from shard_coordinator.stored.transactions.shapes import Named, Shape


class Adoption:
    """Takes pairs of a clone's `id` and its original, and reads them only if it needs one."""

    __slots__ = ("_adopted", "_originals", "with_keys", "writes")

    def __init__(self, originals: Iterable[tuple[int, Any]]) -> None:
        self.writes: Final[list[Write]] = []
        """For the new parts that hold clones."""
        self.with_keys: Final[list[tuple[Shape, Any]]] = []
        """The dicts and sets that get a part as a key or an item."""
        self._originals: Final = iter(originals)
        self._adopted: Final[dict[int, Any]] = {}  # by the `id` of a clone or of a new part

    def of_edit(self, shape: Shape, part: Any, edit: Edit) -> Edit:
        """Return the edit of a clone as one for its original."""
        children = self.of_children(edit.children)
        if isinstance(edit, Splice):
            return Splice(edit.start, edit.stop, children)
        removed, names, _, moved = edit
        if shape.has_keys and parts_among(removed + names + moved):
            self.with_keys.append((shape, part))
            removed, names, moved = map(self.of_children, (removed, names, moved))
        return Update(removed, names, children, moved)

    def of_children(self, children: list[Any]) -> list[Any]:
        """Return what the shared value gets in place of each of these objects."""
        if not (parts := parts_among(children)):
            return children
        self._adopted.update(self._originals)
        for part in unseen(parts, self._adopted):
            if id(part) not in self._adopted and (copier := copier_of(type(part))) is not None:
                self._adopt(copier, part)
        return replaced(children, self._adopted)

    def _adopt(self, copier: Copier, part: Any) -> None:
        if copier.sealed is not None:
            part = self._adopt_sealed(copier, copier.sealed, part)
        self._adopted[id(part)] = part
        for shape in copier.shapes if copier.refusal is None else ():
            self.adopt_fields(shape, part)

    def _adopt_sealed(self, copier: Copier, sealed: Sealed, part: Any) -> Any:
        children = [*sealed.children(part)]
        if sealed.is_reference:  # what it points to does not become a part of the value
            self._adopted[id(part)] = part
            self.of_children([*sealed.owned(part)])
            for target_copier, targets in by_copier(children):
                if target_copier.is_reference:
                    self.of_children(targets)
            adopted = replaced(children, self._adopted)
        else:
            adopted = self.of_children(children)
            if id(part) in self._adopted:  # one of its children holds it
                return self._adopted[id(part)]
        if are_identical(children, adopted):
            return part
        self._adopted[id(part)] = new = copier.rebuild(part, adopted)
        return new

    def adopt_fields(self, shape: Shape, part: Any) -> None:
        """Plan a write for a part that is no clone, if it holds one."""
        _, names, children = shape.read([part])
        new_names, new_children = names, self.of_children(children)
        if shape.has_keys and parts_among(names):
            self.with_keys.append((shape, part))
            new_names = self.of_children(names)
        if are_identical(children, new_children) and are_identical(names, new_names):
            return
        fields = shape.fields(part)
        adopted: Any = new_children
        if isinstance(shape, Named):
            adopted = dict(zip(new_names, new_children, strict=True))
        self.writes.append(Write(shape, part, fields, edit_between(shape, fields, adopted)))
