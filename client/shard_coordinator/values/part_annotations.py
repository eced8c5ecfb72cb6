"""Turns a type of `msgspec.inspect` back into an annotation, so that one part can be converted.

A class's own hints would not do. They lack the arguments of a generic base, and the fields that
attrs declares without an annotation.
"""

import builtins
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Final, Literal, Union
from uuid import UUID

import msgspec
from msgspec import inspect as infos

_CLASSES: Final[dict[type, Any]] = {
    infos.NoneType: type(None),
    infos.BoolType: bool,
    infos.IntType: int,
    infos.FloatType: float,
    infos.StrType: str,
    infos.BytesType: bytes,
    infos.ByteArrayType: bytearray,
    infos.MemoryViewType: memoryview,
    infos.DateTimeType: datetime,
    infos.TimeType: time,
    infos.DateType: date,
    infos.TimeDeltaType: timedelta,
    infos.UUIDType: UUID,
    infos.DecimalType: Decimal,
    infos.ExtType: msgspec.msgpack.Ext,
    infos.RawType: msgspec.Raw,
    infos.ListType: list,
    infos.SetType: set,
    infos.FrozenSetType: frozenset,
    infos.DictType: dict,
    infos.FrozenDictType: getattr(builtins, "frozendict", dict),  # since Python 3.15
}
_LIMITS: Final = (
    "gt",
    "ge",
    "lt",
    "le",
    "multiple_of",
    "pattern",
    "min_length",
    "max_length",
    "tz",
)


def annotation_of(info: Any) -> Any:
    """Return an annotation that converts and checks as the type does."""
    limits = {name: one for name in _LIMITS if (one := getattr(info, name, None)) is not None}
    kind = _without_limits(info)
    return Annotated[kind, msgspec.Meta(**limits)] if limits else kind


def _without_limits(info: Any) -> Any:
    kind = _CLASSES.get(type(info), Any)
    match info:
        case infos.Metadata():
            return annotation_of(info.type)
        case infos.UnionType():
            return Union[*map(annotation_of, info.types)]
        case infos.LiteralType():
            return Literal[info.values]
        case infos.TupleType():
            return GenericAlias(tuple, tuple(map(annotation_of, info.item_types)))
        case infos.VarTupleType():
            return GenericAlias(tuple, (annotation_of(info.item_type), ...))
        case infos.CollectionType():
            return GenericAlias(kind, annotation_of(info.item_type))
        case infos.DictType() | infos.FrozenDictType():
            return GenericAlias(
                kind, (annotation_of(info.key_type), annotation_of(info.value_type))
            )
    return getattr(info, "cls", kind)


def classes_of(info: Any) -> frozenset[Any]:
    """Return the classes of scalars that the type leaves as they are."""
    match info:
        case infos.Metadata():
            return classes_of(info.type)
        case infos.UnionType():
            return frozenset().union(*map(classes_of, info.types))
        case infos.LiteralType():
            return frozenset(map(type, info.values))
        case infos.EnumType():
            return frozenset({info.cls})
        case infos.CollectionType():
            return frozenset()
    return frozenset({_CLASSES[type(info)]} if type(info) in _CLASSES else ())
