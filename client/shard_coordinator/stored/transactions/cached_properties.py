"""Keeps a `cached_property` from causing a conflict, and from outliving the data that it is from.

A transaction's block works on a copy of a record, while other code may change the original. At the
commit, the changes of both are merged. A cached property makes two problems for that:

- Reading it stores its value in the record. If the block and other code both read it, they seem to
  have changed the same field, which is a conflict.
- A value that one of them has computed does not include the changes of the other. Suppose that
  other code reads `total`, while the block adds an item and resets `total`. The block's copy had no
  `total`, so the reset is no change, and the merged record would keep the old total.

Such fields cannot simply be ignored, because a program can also assign the property, or change the
list that it has returned. That is data, which follows the rules of any other field. To tell the two
apart, the property's function is called again. If it returns an equal value, the field is only a
*result*. The commit drops the block's results if other code has changed anything. After the merge,
it computes the results of other code again, and drops those that differ.
"""

import contextlib
from typing import Any, NamedTuple

from shard_coordinator.stored.transactions.changes import Change
from shard_coordinator.stored.transactions.shapes import MISSING, Attributes


class Result(NamedTuple):
    """A property of one record."""

    shape: Attributes
    record: Any
    name: str

    def is_current(self, child: Any) -> bool:
        """Whether the property's function gives this child now."""
        with contextlib.suppress(Exception):  # user code, also in `==`
            return bool(self.shape.cached_properties[self.name](self.record) == child)
        return False


def filled_names(change: Change) -> set[str]:
    """Return the properties to which the change has given a new child."""
    if not isinstance(change.shape, Attributes) or not change.shape.cached_properties:
        return set()
    present = change.shape.cached_properties.keys() & change.new.keys()
    return {name for name in present if change.new[name] is not change.old.get(name, MISSING)}


def results_in(change: Change) -> list[Result]:
    """Return the properties that the change has only read."""
    shape: Any = change.shape
    filled = [Result(shape, change.part, name) for name in filled_names(change)]
    return [result for result in filled if result.is_current(change.new[result.name])]


def without_results(change: Change) -> Change | None:
    """Return the change as if it had left the properties that it has read empty.

    Return None if nothing is left of it.
    """
    if not (names := {result.name for result in results_in(change)}):
        return change
    new = {name: child for name, child in change.new.items() if name not in names}
    is_same = new.keys() == change.old.keys() and all(new[it] is change.old[it] for it in new)
    return None if is_same else change._replace(new=new)


def drop_outdated(results: list[Result]) -> None:
    """Reset those that the merged changes have made wrong. One may be computed from another."""
    children = [vars(result.record).pop(result.name, MISSING) for result in results]
    for result, child in zip(results, children, strict=True):
        if child is not MISSING and result.is_current(child):
            vars(result.record)[result.name] = child
