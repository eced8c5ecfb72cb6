"""Replaces parts of a decoded value, without running any code of their classes."""

from collections import deque
from collections.abc import Callable
from operator import is_
from typing import Any

import msgspec

from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.values.descriptions import SCALARS

type Place = tuple[int | str, ...]
"""Leads to a part. A dict's entries count by position, and all items of a set share one step."""
type Change = Callable[[Any, Place], Any]


def replace_parts(value: Any, change: Change, place: Place = ()) -> Any:
    """Pass each part but the scalars to `change`, and then the parts of what that returns.

    Only an immutable container is copied. Nothing is assigned unless `change` replaces a part.
    """
    if type(value) in SCALARS:
        return value
    value = change(value, place)
    if isinstance(value, dict):
        keys = _replace_items(value.keys(), change, (*place, "keys"))
        items = _replace_items(value.values(), change, place)
        if keys or items:
            entries = list(zip(keys or value.keys(), items or value.values(), strict=True))
            value.clear()
            for key, item in entries:
                value[key] = item
    elif isinstance(value, list | deque | tuple | set | frozenset):
        if items := _replace_items(value, change, place):
            return _with_items(value, items)
    else:
        for name in attributes_of(value.__class__) or ():
            part = getattr(value, name, None)
            is_sent = name != "__pydantic_private__"  # it may refer back to the whole
            if is_sent and (new := replace_parts(part, change, (*place, name))) is not part:
                set_field(value, name, new)
    return value


def _replace_items(items: Any, change: Change, place: Place) -> list[Any] | None:
    if SCALARS.issuperset(map(type, items)):
        return None
    is_ordered = not isinstance(items, set | frozenset)
    new = [replace_parts(one, change, (*place, n * is_ordered)) for n, one in enumerate(items)]
    return None if all(map(is_, new, items)) else new


def _with_items(container: Any, items: list[Any]) -> Any:
    if isinstance(container, list | deque):
        container.clear()
        container.extend(items)
        return container
    kind = type(container)
    return tuple.__new__(kind, items) if issubclass(kind, tuple) else kind(items)


def set_field(record: Any, name: str, part: object) -> None:
    """Assign a field, also of a frozen record."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, part)
    else:
        object.__setattr__(record, name, part)
