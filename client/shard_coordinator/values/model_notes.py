"""Finds what Pydantic's JSON loses, by comparing a model with a load of it.

*Notes* are sent beside the JSON, and restore the zones of times, the classes of untyped parts, and
which fields were set, which a patch must know. Any other difference is refused: a note must not
reveal what a serializer hides, or what `exclude` leaves out.
"""

import contextlib
import enum
import sys
from datetime import datetime, time
from typing import Any, Final

from shard_coordinator.codec.differences import is_comparable, is_equal
from shard_coordinator.codec.parts import FieldName, attributes_of, is_container
from shard_coordinator.codec.pydantic_dataclasses import is_model
from shard_coordinator.values.descriptions import SCALARS, describe
from shard_coordinator.values.marks import Code, Mark
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.subclasses import describe_subclass, lost_field
from shard_coordinator.values.walks import PRIVATE, Slot, replace_at, slots_of
from shard_coordinator.values.writers import UntypedWriter

_JSON_KINDS: Final = (dict, list, str, int)
_UNSET: Final = "unset"
_ITEMS: Final = "items"
_REMEDY: Final = (
    "declare its exact type, without `exclude`; a validator must accept its own result unchanged,"
    " and a secret needs a `field_serializer`"
)

type _Node = tuple[Any, list[tuple[Slot, _Node]]]
"""See `replace_at`. A note is the `_guard` of a loaded part and its replacement, `_UNSET` and
the names of a model's fields, or `_ITEMS` and a node for each item of a set."""


class Comparison:
    """Makes the notes for requests, or for responses."""

    def __init__(self, *, is_request: bool) -> None:
        self._is_request: Final = is_request
        self._untyped: Final = UntypedWriter(is_request=is_request)

    def notes(self, value: Any, loaded: Any) -> _Node | None:
        """Return None if the load is exact. Raises `MisfitError`."""
        kind = type(value)
        if kind is not type(loaded) and type(loaded) in _JSON_KINDS and _has_json(value, loaded):
            if isinstance(value, enum.Enum):  # such as a default beside `use_enum_values`
                return (_guard(loaded), _described(value)), []
            try:
                return (_guard(loaded), self._untyped.form(value)), []
            except MisfitError:
                if not is_equal(value, loaded):
                    raise
        if kind in (datetime, time) and kind is type(loaded):
            return _time_notes(value, loaded)
        if isinstance(value, set | frozenset) and isinstance(loaded, set | frozenset):
            return self._set_notes(value, loaded)
        slots, others = slots_of(value), slots_of(loaded)
        if slots is None or others is None:
            _require_equal(value, loaded)
            return None
        self._require_same_shape(value, loaded)
        below = []
        for slot, other in others.items():
            if type(part := slots[slot]) in SCALARS and part == other:
                continue
            try:
                if (node := self.notes(part, other)) is not None:
                    below.append((slot, node))
            except MisfitError as misfit:
                raise misfit.within(_step(value, slots, slot)) from None
        unset = is_model(kind) and loaded.model_fields_set - value.model_fields_set
        return ((_UNSET, sorted(unset)) if unset else None, below) if unset or below else None

    def _set_notes(self, value: Any, loaded: Any) -> _Node | None:
        """The items have no positions, so their JSON tells them apart."""
        if SCALARS.issuperset(map(type, value)) and value == loaded:
            return None
        others = {_json_text(item): item for item in loaded}
        pairs = {text: item for item in value if (text := _json_text(item)) in others}
        if len(pairs) != len(value):
            _require_equal(value, loaded)
        nodes = {text: self.notes(item, others[text]) for text, item in pairs.items()}
        return ((_ITEMS, nodes), []) if any(nodes.values()) else None

    def _require_same_shape(self, value: Any, loaded: Any) -> None:
        kind: Any = type(value)
        declared: Any = type(loaded)
        if is_container(value):
            is_alike = isinstance(value, dict) == isinstance(loaded, dict) and is_container(loaded)
            if not (is_alike and len(value) == len(loaded)):
                raise MisfitError(value, f"would arrive changed; {_REMEDY}")
            return
        may_arrive = kind is declared or isinstance(value, declared)
        if may_arrive and kind is not declared and self._is_request:
            for name in set(attributes_of(kind) or ()) - {
                *(attributes_of(declared) or ()),
                PRIVATE,
            }:
                raise lost_field(value, name, declared)
            may_arrive = describe_subclass(kind, declared).may_arrive_as_base
        if not may_arrive:
            raise MisfitError(value, f"would arrive as a {declared.__name__}; {_REMEDY}")
        for name in getattr(declared, "__private_attributes__", ()):
            try:
                _require_equal(getattr(value, name, None), getattr(loaded, name, None))
            except MisfitError as misfit:
                raise misfit.within(FieldName(name)) from None


def _has_json(value: Any, loaded: Any) -> bool:
    """Whether the load has given the part's own JSON, as it does where the type is `Any`."""
    with contextlib.suppress(TypeError, ValueError):
        return is_equal(sys.modules["pydantic_core"].to_jsonable_python(value), loaded)
    return False


def _json_text(item: Any) -> str:
    return repr(sys.modules["pydantic_core"].to_jsonable_python(item, serialize_unknown=True))


def _require_equal(value: Any, loaded: Any) -> None:
    is_opaque = type(value) is type(loaded) and not is_comparable(value)
    if not (is_equal(value, loaded) or is_opaque):
        raise MisfitError(value, f"would arrive changed; {_REMEDY}")


def _time_notes(value: Any, loaded: Any) -> _Node | None:
    """In a repeated hour, a time equals none with another zone. JSON also cuts an odd offset."""
    if value.replace(tzinfo=None) != loaded.replace(tzinfo=None):
        _require_equal(value, loaded)
    elif type(value.tzinfo) is type(loaded.tzinfo) and not value.fold:
        return None
    return (_guard(loaded), _described(value)), []


def _described(value: Any) -> Mark:
    def refuse(part: object) -> object:
        raise TypeError(type(part).__name__)

    try:
        return Mark(Code.DESCRIBED, describe(value, refuse))
    except TypeError as error:
        raise MisfitError(value, f"cannot be sent: {error}") from None


def _guard(loaded: Any) -> str:
    """If the reader's load differs in this, its type has changed, and the note does not apply."""
    return loaded.isoformat() if isinstance(loaded, datetime | time) else type(loaded).__name__


def _step(value: Any, slots: dict[Slot, Any], slot: Slot) -> object:
    if isinstance(slot, str):
        return FieldName("model_extra" if slot == "__pydantic_extra__" else slot)
    return slots[min(slot, -1 - slot)] if isinstance(value, dict) else slot


def with_notes(value: Any, notes: _Node | None) -> Any:
    """Give a loaded value what JSON has lost."""
    return value if notes is None else replace_at(value, notes, _restore)


def _restore(part: Any, note: list[Any]) -> Any:
    guard, content = note
    if guard == _UNSET and is_model(type(part)):
        part.model_fields_set.difference_update(content)
    if guard == _ITEMS and isinstance(part, set | frozenset):
        return type(part)(with_notes(item, content.get(_json_text(item))) for item in part)
    return content if guard == _guard(part) else part
