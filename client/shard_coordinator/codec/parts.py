"""Takes values apart, in the same way for every kind of record and container.

A *record* is a dataclass, an attrs class, a msgspec `Struct` or a Pydantic model. A *step* leads
from a value to one of its parts: a field's name, a dict's key, or an item's index.
"""

import contextlib
import dataclasses
import functools
import itertools
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from shard_coordinator.codec import json_values
from shard_coordinator.codec.json_values import JSON_SCALARS

SEQUENCES: Final = (list, tuple, deque, set, frozenset)
MISSING: Final = object()
_CLASSES_MAX: Final = 1024


Plan = dict[str, "Plan"] | type[list[Any]] | type[dict[Any, Any]] | None
"""The containers of a type in which each item loads the same, at any time and beside any others.

It is `list` or `dict` for such a container, the plans of its fields for a record, and else None.
"""


class FieldName(str):
    """A step that a type declares, unlike a dict's key, which is data."""

    __slots__ = ()


class SavedField(NamedTuple):
    """A field that a record's JSON form can have."""

    attribute: str  # interned, which makes `getattr` faster
    step: FieldName | int
    aliases: tuple[str, ...] = ()  # the names that a load prefers, in that order


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the value's parts by step, or None if it is neither a record nor a container."""
    if type(value) in JSON_SCALARS:
        return None
    if isinstance(value, Mapping):
        return value
    if isinstance(value, SEQUENCES):
        return dict(enumerate(value))
    if isinstance(value, msgspec.Struct):
        return _struct_parts(value)
    if (names := _field_names(value.__class__)) is None:
        return None
    extra = getattr(value, "model_extra", None) or {}  # of a Pydantic model
    return {name: getattr(value, name, None) for name in names} | extra


def is_container(value: Any) -> bool:
    """Whether the value is a mapping, a sequence or a set."""
    return isinstance(value, (Mapping, *SEQUENCES))


def without_root_model(value: Any) -> Any:
    """Return the content of Pydantic's `RootModel`, which has no level of its own in JSON."""
    while getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    return value


def find_step(step: Any, others: Mapping[Any, Any]) -> Any:
    """Return the step as `others` has it, which may be as text. Return `MISSING` if it has not."""
    if step in others:
        return step
    text = step_text(step)
    if text not in others and (pydantic_core := sys.modules.get("pydantic_core")):
        with contextlib.suppress(TypeError, ValueError):  # it has its own text for a `timedelta`
            (text,) = pydantic_core.to_jsonable_python({step: None})
    return text if text in others else MISSING


def step_text(step: Any) -> str:
    """Return the text of a key or a scalar in JSON. One that has none there gets its `repr`."""
    try:
        return json_values.key_text(step, [])
    except TypeError:
        return repr(step)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def saved_fields(kind: Any) -> list[SavedField]:
    """Return the fields of a record's class, except those that Pydantic leaves out."""
    names = _field_names(kind) or []
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        indexes = itertools.count(0 if config.tag is None else 1)
        steps: Iterable[FieldName | int] = indexes if config.array_like else names
        return list(map(SavedField, kind.__struct_fields__, steps))
    if fields := _pydantic_fields(kind):
        saved = [name for name in names if name in fields and not fields[name].exclude]
        return [SavedField(sys.intern(str(name)), name, _aliases(fields[name])) for name in saved]
    return [SavedField(sys.intern(str(name)), name) for name in names]


@functools.lru_cache(maxsize=_CLASSES_MAX)
def declared_steps(kind: Any) -> frozenset[Any]:
    """Return all that a record's class knows in JSON, with its tag, aliases and computed fields."""
    steps: list[Any] = [*map(str, _field_names(kind) or ())]
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        if config.tag is not None:
            steps.append(config.tag_field)
        return frozenset(range(len(steps)) if config.array_like else steps)
    aliases = map(_aliases, _pydantic_fields(kind).values())
    return frozenset(steps).union(getattr(kind, "model_computed_fields", ()), *aliases)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def attributes_of(kind: Any) -> tuple[str, ...] | None:
    """Return the attributes that hold all of a record's parts, or None for any other class."""
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    if hasattr(kind, "model_fields"):  # Pydantic
        private = ["__pydantic_private__"] if kind.__private_attributes__ else []
        return (*map(sys.intern, kind.model_fields), "__pydantic_extra__", *private)
    names = _field_names(kind)
    return None if names is None else tuple(sys.intern(str(name)) for name in names)


def _pydantic_fields(kind: Any) -> dict[str, Any]:
    return getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", {})


def _aliases(field: Any) -> tuple[str, ...]:
    aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
    return tuple(alias for alias in aliases if isinstance(alias, str))


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _field_names(kind: Any) -> list[FieldName] | None:
    names: Iterable[str]
    if issubclass(kind, msgspec.Struct):
        names = kind.__struct_encode_fields__
    elif hasattr(kind, "model_fields"):  # Pydantic
        names = [*kind.model_fields, *kind.__private_attributes__]
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    else:
        return None
    return [FieldName(name) for name in names]


def _struct_parts(value: Any) -> dict[Any, Any]:
    """The steps are those of the JSON form, where fields can be renamed or be items of an array."""
    config, values = value.__struct_config__, msgspec.structs.astuple(value)
    if config.array_like:
        return dict(enumerate(values if config.tag is None else (config.tag, *values)))
    return dict(zip(_field_names(value.__class__) or (), values, strict=True))
