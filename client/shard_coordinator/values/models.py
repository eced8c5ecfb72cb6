"""Sends Pydantic's models as a store saves them, if they then load as equal ones.

Pydantic's own messages show a field's content, which may be a secret, so none of them is passed on
as it is.
"""

import sys
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator.codec import json_values, pydantic_dumps
from shard_coordinator.codec.parts import FieldName, is_container, parts_of
from shard_coordinator.codec.pydantic_dataclasses import adapter_of, is_model
from shard_coordinator.codec.stand_ins import with_stand_ins
from shard_coordinator.codec.typed_loads import by_name
from shard_coordinator.values.dropped_fields import dropped_fields
from shard_coordinator.values.marks import Code, Mark
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.model_notes import Comparison, with_notes
from shard_coordinator.values.subclasses import (
    Subclass,
    describe_subclass,
    find_subclass,
    lost_field,
)
from shard_coordinator.values.writers import Writer

_PROBLEMS_MAX: Final = 5


class ModelWriter(Writer):
    """Also for a Pydantic dataclass with a field that only Pydantic can convert."""

    def __init__(self, kind: Any, *, is_request: bool) -> None:
        self._kind: Final = kind
        self._is_request: Final = is_request
        self._comparison: Final = Comparison(is_request=is_request)

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        subclass, kind = None, self._kind
        if type(value) is not kind:
            value = self._convert(value)
            if self._is_request and type(value) is not kind and is_model(kind):
                subclass, kind = describe_subclass(type(value), kind), type(value)
        text = _dump(value, kind)
        try:
            loaded = _load(kind, text)
        except ValueError as error:
            raise MisfitError(value, f"is not valid: {error}") from None
        return Mark(Code.MODEL, text, (self._comparison.notes(value, loaded), subclass))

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
    if isinstance(error, UnicodeDecodeError):
        problem += '; for binary data, set `ser_json_bytes` and `val_json_bytes` to "base64"'
    for name in sorted(_fields_of(kind)):
        try:
            json_values.encode(pydantic_dumps.dump(value, {name}, declared=kind))
        except TypeError, ValueError:
            return MisfitError(getattr(value, name, None), problem, FieldName(name))
    return MisfitError(value, problem)


def read_model(kind: Any, mark: Mark) -> Any:
    """Return the value of a `Code.MODEL`. Raises ValueError."""
    notes, subclass = mark.detail
    if subclass is not None and is_model(kind):
        kind = find_subclass(kind, Subclass(*subclass))
    return with_notes(_load(kind, mark.form), notes)


def _load(kind: Any, text: bytes) -> Any:
    load = adapter_of(kind).validate_json
    return validated(kind, lambda: by_name(load, text))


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
