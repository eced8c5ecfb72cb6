"""Replaces parts of a decoded value, without running any code of their classes."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.values.descriptions import SCALARS

_SEQUENCES: Final = (list, deque, tuple, set, frozenset)
PRIVATE: Final = "__pydantic_private__"

type Slot = int | str
"""An attribute, or a position. A dict's values count up from 0, and its keys down from -1."""


def slots_of(value: Any) -> dict[Slot, Any] | None:
    """Return the parts of a container or a record. Pydantic's private ones may refer back to it."""
    if isinstance(value, dict):
        slots: dict[Slot, Any] = dict(enumerate(value.values()))
        slots.update(zip(range(-1, -1 - len(value), -1), value, strict=True))
        return slots
    if isinstance(value, _SEQUENCES):
        return dict(enumerate(value))
    if (names := attributes_of(value.__class__)) is None:
        return None
    return {name: getattr(value, name, None) for name in names if name != PRIVATE}


def replace_parts(value: Any, change: Callable[[Any], Any]) -> Any:
    """Pass each part but the scalars to `change`, and then the parts of what that returns."""
    slots = slots_of(value := change(value)) or {}
    changes = {
        slot: new
        for slot, part in slots.items()
        if type(part) not in SCALARS and (new := replace_parts(part, change)) is not part
    }
    return _with_slots(value, slots, changes) if changes else value


def replace_at(value: Any, notes: Sequence[Any], change: Callable[[Any, Any], Any]) -> Any:
    """Follow a tree of notes, each node of which is a note or None, and pairs of slots and nodes.

    Pass each part that has a note to `change`. A slot that the value lacks is left out.
    """
    note, below = notes
    slots = (slots_of(value) or {}) if below else {}
    changes = {
        slot: new
        for slot, node in below
        if slot in slots and (new := replace_at(slots[slot], node, change)) is not slots[slot]
    }
    if changes:
        value = _with_slots(value, slots, changes)
    return value if note is None else change(value, note)


def _with_slots(value: Any, slots: dict[Any, Any], changes: dict[Any, Any]) -> Any:
    """Only an immutable container is copied."""
    kind, slots = type(value), slots | changes
    if isinstance(value, dict):
        entries = [(slots[-1 - index], slots[index]) for index in range(len(value))]
        value.clear()
        for key, item in entries:
            value[key] = item
    elif isinstance(value, list | deque):
        value.clear()
        value.extend(slots.values())
    elif isinstance(value, tuple):
        return tuple.__new__(kind, slots.values())
    elif isinstance(value, set | frozenset):
        return kind(slots.values())
    else:
        for name, part in changes.items():
            set_field(value, name, part)
    return value


def set_field(record: Any, name: str, part: object) -> None:
    """Assign a field, also of a frozen record."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, part)
    else:
        object.__setattr__(record, name, part)
