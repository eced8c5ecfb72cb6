"""What one side has changed: the block in the clones, or other code in the originals."""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from shard_coordinator.stored.transactions.readings import (
    Reading,
    parts_among,
    parts_in,
    parts_only_in,
)
from shard_coordinator.stored.transactions.shapes import Named, Shape


class Change(NamedTuple):
    """A part whose fields differ from those that it had when the block began."""

    shape: Shape
    part: Any
    old: Any
    new: Any


def changes_since(earlier: Reading, parts: list[Any]) -> list[Change]:
    """Return the changes of the parts, in which `earlier` was read."""
    now = Reading(earlier.shape, parts)
    return [
        Change(now.shape, parts[index], earlier.fields(index), now.fields(index))
        for index in earlier.changed_indexes(now)
    ]


def moves_any(changes: list[Change], root: Any, parts: Iterable[Any]) -> bool:
    """Whether the changes take one of the parts from its place, and put it in another.

    If a checkout moves the cart's list into an order, an item that the other side has added to the
    cart must not follow it there. A part's place is the field that holds it, at any depth. So it
    has not moved if its list was sorted, or was replaced by a new list that has it too.

    A record that leaves a list is found by its contents, and not by its place. It therefore takes
    the other side's changes of its own fields along, but not those of a container inside it.
    """
    wanted = set(map(id, parts))
    left: set[int] = set()
    arrivals: list[Any] = []
    for change in changes:
        outer = [change.part, root]  # which a child may point back to
        for old, new in _exchanges(change):
            arrivals += new
            found = wanted & parts_in(*old, without=outer).keys() if old else set()
            if found and not isinstance(change.shape, Named):
                found -= {id(item) for item in old if not isinstance(item, list | set | deque)}
            if found:
                left |= found - parts_in(*new, without=outer).keys()
    return bool(left) and not left.isdisjoint(parts_in(*arrivals, without=[root]))


def _exchanges(change: Change) -> Iterator[tuple[list[Any], list[Any]]]:
    """Yield the parts that have left and entered each named field, or else the whole sequence."""
    _, _, old, new = change
    if isinstance(change.shape, Named):
        for name in old.keys() | new.keys():
            if old.get(name) is not new.get(name):
                yield parts_among([old.get(name)]), parts_among([new.get(name)])
    else:
        yield parts_only_in(old, new), parts_only_in(new, old)
