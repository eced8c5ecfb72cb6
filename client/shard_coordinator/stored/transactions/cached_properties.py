"""Keeps a `cached_property` from causing a conflict, and from outliving the data that it is from.

Reading one stores its result in the record, so two reads look like two changes of one field. And a
result that one side has computed knows nothing of the other side's changes. That side may even have
reset the property, but in its own record, which had no result yet.

A program can also assign such a property, or change the list that it has returned. That is data,
which follows the rules of any other field. To tell the two apart, the function is called again: a
field is a mere *result* if the function gives an equal one. That is needed only if both sides have
changed something. The block's results are then dropped, and those of other code are checked again.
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
