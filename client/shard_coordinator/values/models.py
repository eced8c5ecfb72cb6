"""Sends Pydantic's models as a store saves them, if they then load as equal ones.

JSON loses two things that are sent beside it: the zones of times, and which fields were set, which
a patch must know. Pydantic's own messages show a field's content, which may be a secret, so none of
them is passed on as it is.
"""

import sys
from collections.abc import Callable
from datetime import datetime, time
from typing import Any, Final

from shard_coordinator.codec import json_values, pydantic_dumps
from shard_coordinator.codec.differences import is_comparable, is_equal
from shard_coordinator.codec.parts import FieldName, is_container, parts_of
from shard_coordinator.codec.pydantic_dataclasses import adapter_of
from shard_coordinator.codec.stand_ins import with_stand_ins
from shard_coordinator.codec.typed_loads import by_name
from shard_coordinator.values.dropped_fields import dropped_fields
from shard_coordinator.values.marks import Code, Mark
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.subclasses import (
    Subclass,
    describe_subclass,
    find_subclass,
    lost_field,
)
from shard_coordinator.values.walks import Place, replace_parts
from shard_coordinator.values.writers import Writer
from shard_coordinator.values.zones import describe_time, rebuild_time

_PROBLEMS_MAX: Final = 5
_REMEDY: Final = "declare its exact type, without `exclude`; a secret needs a `field_serializer`"

type _Notes = list[tuple[Place, str, Any]]
"""For a time, its text and its description. For a model, no text and the fields that are unset."""


def is_model(kind: Any) -> bool:
    """Whether this is the class of a Pydantic model."""
    return hasattr(kind, "model_validate_json")


class ModelWriter(Writer):
    """Also for a Pydantic dataclass with a field that only Pydantic can convert."""

    def __init__(self, kind: Any, *, is_request: bool) -> None:
        self._kind: Final = kind
        self._is_request: Final = is_request

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        subclass, kind = None, self._kind
        if type(value) is not kind:
            value = self._convert(value)
            if self._is_request and type(value) is not kind and is_model(kind):
                subclass, kind = describe_subclass(type(value), kind), type(value)
        text = _dump(value, kind)
        notes = _notes_on(value)
        try:
            loaded = _load(kind, text, notes)
        except ValueError as error:
            raise MisfitError(value, f"is not valid: {error}") from None
        self._require_same(value, loaded)
        return Mark(Code.MODEL, text, (notes, subclass))

    def _convert(self, value: Any) -> Any:
        """Return an instance of the class, or of a subclass whose further fields may be dropped."""
        kind = self._kind
        if self._is_request and isinstance(value, kind):
            for name in (parts_of(value) or {}).keys() - _fields_of(kind):
                if name in _fields_of(type(value)):
                    raise lost_field(value, str(name), kind)
        if isinstance(value, kind):
            return value
        is_root = getattr(kind, "__pydantic_root_model__", False)
        if (parts := parts_of(value)) is None and not is_root:
            raise MisfitError(value, f"is no {kind.__name__}")
        data = value if is_container(value) or parts is None else _data_of(value, kind)
        try:
            model = validate(kind, data)
        except ValueError as error:
            raise MisfitError(value, f"is no valid {kind.__name__}: {error}") from None
        for record, path in dropped_fields(data, model):
            raise lost_field(value, ".".join(map(str, path)), type(record))
        return model

    def _require_same(self, value: Any, loaded: Any) -> None:
        if is_equal(value, loaded):
            return
        parts, others = parts_of(value), parts_of(loaded)
        if parts is None or others is None or isinstance(value, set | frozenset):
            if type(value) is not type(loaded) or (is_comparable(value) and _differ(value, loaded)):
                raise MisfitError(value, f"would arrive changed; {_REMEDY}")
            return
        is_subclass = type(value) is not type(loaded) and not is_container(value)
        if not isinstance(value, type(loaded)) or (is_subclass and not self._may_be(value, loaded)):
            raise MisfitError(value, f"would arrive as a {type(loaded).__name__}; {_REMEDY}")
        for step, part in parts.items():
            if step in others:
                try:
                    self._require_same(part, others[step])
                except MisfitError as misfit:
                    raise misfit.within(step) from None
            elif not is_subclass:
                raise MisfitError(part, f"would not arrive; {_REMEDY}", step)
        if len(others) > len(parts):
            raise MisfitError(value, f"would arrive with further parts; {_REMEDY}")

    def _may_be(self, value: Any, loaded: Any) -> bool:
        """Whether an instance of a subclass may arrive as its declared class."""
        if not self._is_request:
            return True
        for name in _fields_of(type(value)) - _fields_of(type(loaded)):
            raise lost_field(value, name, type(loaded))
        return describe_subclass(type(value), type(loaded)).may_arrive_as_base


def _differ(value: Any, loaded: Any) -> bool:
    """In a repeated hour, a time equals none with another zone, not even with its own offset."""
    return not isinstance(value, datetime) or value.isoformat() != loaded.isoformat()


def _fields_of(kind: Any) -> set[str]:
    return set(kind.model_fields if is_model(kind) else getattr(kind, "__dataclass_fields__", ()))


def _data_of(record: Any, kind: Any) -> dict[str, Any]:
    """Return the fields of a record of another class, such as a copy of the model."""
    is_copy = type(record).__name__ == kind.__name__
    parts = {str(name): part for name, part in (parts_of(record) or {}).items()}
    for name in () if is_copy else _fields_of(kind) - parts.keys():
        raise MisfitError(record, f"lacks the field {name!r} of {kind.__name__}")
    if is_model(type(record)):
        return record.model_dump(round_trip=True, by_alias=False, warnings=False)  # type: ignore[no-any-return]
    return parts


def _dump(value: Any, kind: Any) -> bytes:
    try:
        ready = with_stand_ins(value, in_pydantic=True)
        return json_values.encode(pydantic_dumps.dump(ready, declared=kind))
    except (TypeError, ValueError) as error:
        raise _unwritable(value, kind, error) from None


def _unwritable(value: Any, kind: Any, error: Exception) -> MisfitError:
    problem = f"cannot be written as JSON ({type(error).__name__})"
    for name in sorted(_fields_of(kind)):
        try:
            json_values.encode(pydantic_dumps.dump(value, {name}, declared=kind))
        except TypeError, ValueError:
            return MisfitError(getattr(value, name, None), problem, FieldName(name))
    return MisfitError(value, problem)


def _notes_on(value: Any) -> _Notes:
    notes: _Notes = []

    def note(part: Any, place: Place) -> Any:
        kind = type(part)
        if kind is datetime or kind is time:
            if part.tzinfo is not None or part.fold:
                try:
                    notes.append((place, part.isoformat(), describe_time(part)))
                except TypeError as error:
                    raise MisfitError(part, f"cannot be sent: {error}", *place) from None
        elif is_model(kind) and (unset := kind.model_fields.keys() - part.model_fields_set):
            notes.append((place, "", sorted(unset)))
        return part

    replace_parts(value, note)
    return notes


def with_notes(value: Any, notes: _Notes) -> Any:
    """Give a loaded value what JSON has lost. A time that a validator has changed stays."""
    by_place = {(tuple(place), text): content for place, text, content in notes}

    def restore(part: Any, place: Place) -> Any:
        kind = type(part)
        if kind is datetime or kind is time:
            described = by_place.get((place, part.isoformat()))
            return part if described is None else rebuild_time(described)
        if (unset := by_place.get((place, ""))) and is_model(kind):
            part.model_fields_set.difference_update(unset)
        return part

    return replace_parts(value, restore) if notes else value


def read_model(kind: Any, mark: Mark) -> Any:
    """Return the value of a `Code.MODEL`. Raises ValueError."""
    notes, subclass = mark.detail
    if subclass is not None and is_model(kind):
        kind = find_subclass(kind, Subclass(*subclass))
    return _load(kind, mark.form, notes)


def _load(kind: Any, text: bytes, notes: _Notes) -> Any:
    load = adapter_of(kind).validate_json
    return with_notes(validated(kind, lambda: by_name(load, text)), notes)


def validate(kind: Any, data: Any) -> Any:
    """Let Pydantic convert plain data, in which a UUID is text. Raises ValueError."""
    convert = adapter_of(kind).validate_python
    return validated(kind, lambda: by_name(convert, data, strict=False))


def validated(kind: Any, run: Callable[[], Any]) -> Any:
    """Run a validation. Its error names each field and its problem, but has no input."""
    try:
        return run()
    except sys.modules["pydantic"].ValidationError as error:
        problems = error.errors(include_input=False, include_url=False)[:_PROBLEMS_MAX]
    places = (".".join(map(str, (kind.__name__, *one["loc"]))) for one in problems)
    # Raised out here, it has no context that a log could show.
    raise ValueError(
        "; ".join(f"{at}: {one['msg']}" for at, one in zip(places, problems, strict=True))
    )
