"""Says where in a value the search for stand-ins must look.

The annotations leave a number of *levels* in doubt: none for a `list[int]`, one for a
`dict[str, int]`, which may be an `OrderedDict`, and all for `Any` or a record, which may be of a
subclass. The outline of a record's own class then gives the levels of each field.
"""

import contextlib
import dataclasses
import functools
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

from shard_coordinator.codec import pydantic_dataclasses
from shard_coordinator.codec.annotations import classes_in, field_annotations, type_info
from shard_coordinator.codec.plain_values import has_own_order

_SEQUENCES: Final = (list, tuple, deque, set, frozenset)
_CLASSES_MAX: Final = 1024
_OPEN_TYPES: Final = (infos.AnyType, infos.CustomType, infos.DataclassType, infos.StructType)


@dataclasses.dataclass(frozen=True, slots=True)
class Outline:
    """What the search needs to know of the class of a record or a container."""

    is_record: bool = False
    values: Callable[[Any], Iterable[Any]] | None = None  # of a mapping
    has_own_order: bool = False
    fields: tuple[tuple[str, float], ...] = ()  # those in doubt, with their levels
    custom_fields: frozenset[str] = frozenset()
    is_model: bool = False


def levels_of(annotation: Any) -> float:
    """Return how deep a part with this annotation must be searched."""
    try:
        return _levels(type_info(annotation))
    except Exception:  # noqa: BLE001 - it contains itself, or only Pydantic understands it
        return math.inf


def _levels(info: Any) -> float:
    if isinstance(info, _OPEN_TYPES):
        return math.inf
    if isinstance(info, infos.Metadata):
        return _levels(info.type)
    if isinstance(info, infos.UnionType):
        return max(map(_levels, info.types))
    if hasattr(info, "value_type"):
        return 1 + _levels(info.value_type)
    items = [info.item_type] if hasattr(info, "item_type") else getattr(info, "item_types", ())
    fields = [field.type for field in getattr(info, "fields", ())]
    below = max(map(_levels, [*items, *fields]), default=0)
    return 1 + below if below or isinstance(info, infos.TypedDictType) else 0


def _may_have_dict(annotation: Any) -> bool:
    classes = classes_in(annotation, set())
    return any(issubclass(one, Mapping) or one in (Any, object) for one in classes)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def outline_of(kind: Any) -> Outline | None:
    """Return None if an instance can have nothing that needs a stand-in."""
    if issubclass(kind, Mapping):
        values = dict.values if issubclass(kind, dict) else kind.values
        return Outline(values=values, has_own_order=has_own_order(kind))
    if issubclass(kind, _SEQUENCES):
        return Outline()
    if (names := saved_attributes(kind)) is None:
        return None
    annotations = {}
    with contextlib.suppress(NameError, TypeError):
        annotations = field_annotations(kind)
    if is_model := hasattr(kind, "model_fields"):  # Pydantic saves no subclass's further fields
        names = [name for name in names if _may_have_dict(annotations[name])]
    levels = {name: levels_of(annotations.get(name, Any)) for name in names}
    fields = tuple(field for field in levels.items() if field[1])
    custom_fields = pydantic_dataclasses.custom_fields(kind)
    if not (fields or custom_fields):
        return None
    return Outline(is_record=True, fields=fields, custom_fields=custom_fields, is_model=is_model)


def saved_attributes(kind: Any) -> list[str] | None:
    """Return the attributes that are saved, or None if this is no record's class."""
    if issubclass(kind, msgspec.Struct):
        return list(kind.__struct_fields__)
    if hasattr(kind, "model_fields"):  # Pydantic
        return [name for name, field in kind.model_fields.items() if not field.exclude]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return None
