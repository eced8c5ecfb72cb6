"""Chooses the writer for each part of a declared type."""

import enum
from collections.abc import Collection
from datetime import datetime, time
from functools import partial
from typing import Any, Final

from msgspec import inspect as infos

from shard_coordinator.codec.annotations import types_in
from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.codec.pydantic_dataclasses import is_model, is_pydantic_class
from shard_coordinator.values import writers
from shard_coordinator.values.models import ModelWriter
from shard_coordinator.values.reader import has_shape
from shard_coordinator.values.records import RecordWriter, class_of
from shard_coordinator.values.subclasses import hook_of
from shard_coordinator.values.writers import AS_IT_IS, Writer

_FLOAT: Final = writers.FloatWriter()
_TIME: Final = writers.TimeWriter()
_LOOKS_AT: Final[dict[type, Any]] = {
    infos.FloatType: int,
    infos.DateTimeType: datetime,
    infos.TimeType: time,
    infos.EnumType: enum.Enum,
}


class _Enclosing(Writer):
    """Stands for the writer of a type within that type. Its `are_plain` follows no cycle."""

    writer = AS_IT_IS

    def form(self, value: Any) -> Any:
        return self.writer.form(value)

    def are_plain(self, values: Collection[Any]) -> bool:
        return not values


class Plan:
    """The writer of a type, and what its reader must know. Raises TypeError for an unusable one."""

    def __init__(self, info: Any, *, is_request: bool) -> None:
        self._is_request: Final = is_request
        self._untyped: Final = writers.UntypedWriter(is_request=is_request)
        self._made: Final[dict[tuple[int, bool], Writer]] = {}
        self.has_hooks = False
        self.has_constraints = False
        self.has_raw = False
        self.writer: Final = self._of(info)

    def _of(self, info: Any, *, is_key: bool = False) -> Writer:
        key = id(info), is_key
        if key not in self._made:
            enclosing = self._made[key] = _Enclosing()
            enclosing.writer = self._made[key] = self._make(info, is_key=is_key)
        return self._made[key]

    def _make(self, info: Any, *, is_key: bool) -> Writer:  # noqa: C901, PLR0911 - one for each kind
        of, kind = partial(self._of, is_key=is_key), class_of(info)
        match info:
            case infos.Metadata():
                return of(info.type)
            case infos.UnionType():
                return self._union(info, is_key=is_key)
            case infos.CustomType() if is_model(kind):
                return ModelWriter(kind, is_request=self._is_request)
            case infos.CustomType() if kind is not object:
                raise TypeError(
                    f"it cannot carry a {kind.__name__}; use a dataclass, a Pydantic model or"
                    " another type that msgspec supports"
                )
            case infos.AnyType() | infos.CustomType() | infos.ExtType():
                return self._untyped
            case infos.DataclassType() | infos.StructType() | infos.TypedDictType():
                return self._record(info, is_key=is_key)
            case infos.CollectionType():
                is_set = isinstance(info, infos.SetType | infos.FrozenSetType)
                item = self._of(info.item_type, is_key=is_key or is_set)
                return item if item is AS_IT_IS else writers.SequenceWriter(item)
            case infos.TupleType():
                items = [*map(of, info.item_types)]
                return AS_IT_IS if set(items) <= {AS_IT_IS} else writers.TupleWriter(items)
            case infos.NamedTupleType():
                return writers.TupleWriter([of(field.type) for field in info.fields], kind)
            case infos.DictType() | infos.FrozenDictType():
                key = self._of(info.key_type, is_key=True)
                return writers.MappingWriter(key, of(info.value_type), info.key_type)
            case infos.EnumType():
                return writers.EnumWriter(kind)
            case infos.DateTimeType() | infos.TimeType():
                return _TIME
        self.has_raw |= isinstance(info, infos.RawType)
        return _FLOAT if isinstance(info, infos.FloatType) else AS_IT_IS

    def _record(self, info: Any, *, is_key: bool) -> Writer:
        kind = class_of(info)
        if is_pydantic_class(kind):
            classes = (one.cls for one in types_in(info) if isinstance(one, infos.CustomType))
            if any(one is not object and not is_model(one) for one in classes):
                return ModelWriter(kind, is_request=self._is_request)
            self.has_constraints = True
        self.has_hooks |= hook_of(kind) is not None
        fields = [self._of(field.type, is_key=is_key) for field in info.fields]
        return RecordWriter(info, fields, is_request=self._is_request, is_key=is_key)

    def _union(self, info: infos.UnionType, *, is_key: bool) -> Writer:
        members = [one.type if isinstance(one, infos.Metadata) else one for one in info.types]
        if any(isinstance(one, infos.IntType) for one in members):  # so an int stays one
            members = [one for one in members if not isinstance(one, infos.FloatType)]
        pairs = [(one, self._of(one, is_key=is_key)) for one in members]
        if all(writer is AS_IT_IS for _, writer in pairs):
            return AS_IT_IS

        def choose(value: Any) -> Writer:
            member, writer = max(pairs, key=lambda pair: _likeness(pair[0], value))
            return writer if _likeness(member, value) else AS_IT_IS

        return writers.UnionWriter([writer for _, writer in pairs], choose)


def _likeness(info: Any, value: Any) -> int:
    """Return how well a member of a union fits a value, or 0 if it does not."""
    kind, classes = class_of(info), type(value).__mro__
    if kind in classes:
        return 2 + len(classes) - classes.index(kind)  # the nearest base fits best
    if isinstance(info, infos.AnyType | infos.CustomType | infos.ExtType):
        return 1
    if attributes_of(value.__class__) is not None:
        is_copy = type(value).__name__ == getattr(kind, "__name__", "")
        takes_records = hasattr(info, "fields") or hasattr(info, "key_type")
        return takes_records * (1 + is_copy)
    return int(has_shape(info, value) or isinstance(value, _LOOKS_AT.get(type(info), ())))
