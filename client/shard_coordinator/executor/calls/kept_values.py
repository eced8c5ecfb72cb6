"""Notices a generator's state through which a handler with `once` would bypass its transaction.

A transaction changes a copy, which `stored.value` gives. A handler that reached the shared value
through its state would keep half of its change after an error, and make it again in a repeat.
"""

import itertools
from collections.abc import Iterable, Mapping
from typing import Any, Final

from shard_coordinator.codec.parts import attributes_of

_FIELDS_MAX: Final = 64


def keeps_value(state: Any, value: Any) -> bool:
    """Whether the state is a part of the value, or has the value or such a part as a field."""
    parts = {id(part) for part in (value, *_fields_of(value)) if _is_mutable(part)}
    return not parts.isdisjoint(map(id, (state, *_fields_of(state))))


def _fields_of(value: Any) -> Iterable[Any]:
    """Return the first few fields or items."""
    if isinstance(value, Mapping):
        fields: Iterable[Any] = value.values()
    elif isinstance(value, list | tuple):
        fields = value
    else:
        names = attributes_of(value.__class__) or getattr(value, "__dict__", ())
        fields = (getattr(value, name, None) for name in names)
    return itertools.islice(fields, _FIELDS_MAX)


def _is_mutable(part: Any) -> bool:
    """A record that compares by its fields has a hash only if it is frozen."""
    kind: Any = part.__class__
    is_record = attributes_of(kind) is not None
    return kind.__hash__ is None or (is_record and kind.__hash__ is object.__hash__)
