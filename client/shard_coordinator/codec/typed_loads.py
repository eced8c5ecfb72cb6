"""Loads a row as an instance of a store's `type`, with msgspec or Pydantic.

msgspec has no hook for a Pydantic dataclass. Those that have custom fields, or need a default from
Pydantic, are therefore loaded first, and msgspec then finds their instances in the data.

Rows of 0.19.0 and earlier have custom fields as they were in memory. A validator may reject those,
or misread them, as one does that turns cents into euros. So new rows of such a type begin with a
space, which JSON ignores, and a row without it is loaded by msgspec, as it was saved. But an edit
in SQL can remove the space, and msgspec would then return a ciphertext. Pydantic therefore loads
each record of such a row in which a field can only be its serializer's output.
"""

import contextlib
import dataclasses
import functools
import inspect
import sys
import types
import typing
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

from shard_coordinator.codec import json_values
from shard_coordinator.codec.annotations import (
    substituted,
    type_info,
    types_in,
    variables_in,
    without_alias,
)
from shard_coordinator.codec.pydantic_dataclasses import (
    adapter_of,
    custom_fields,
    is_pydantic_class,
)
from shard_coordinator.codec.pydantic_dumps import dump

NEW_ROW_PREFIX: Final = b" "
_CLASSES_MAX: Final = 1024


def is_pydantic_dataclass(kind: Any) -> bool:
    """Whether Pydantic saves and loads the whole of this `type`, although it is no model."""
    pydantic: Any = sys.modules.get("pydantic")
    return pydantic is not None and pydantic.dataclasses.is_pydantic_dataclass(kind)


def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return the function that loads a row. Raises TypeError if the type cannot be loaded."""
    if is_pydantic_dataclass(kind):
        return functools.partial(_validate, kind)
    kind = without_alias(kind)  # a Pydantic dataclass behind it has always been loaded as a part
    try:
        new, old = _Loader(kind, may_be_old=False), _Loader(kind, may_be_old=True)
    except (TypeError, NameError) as error:
        raise TypeError(f"`type` cannot be loaded from JSON: {error}") from error
    if json_values.has_stock_method(kind, "model_validate_json"):  # it reads the text itself
        return functools.partial(msgspec.convert, type=kind, dec_hook=_load_model)
    return lambda text: (new if text[:1] == NEW_ROW_PREFIX else old).load(json_values.decode(text))


class _Loader:
    """Converts JSON's data to one annotation."""

    def __init__(self, annotation: Any, *, may_be_old: bool) -> None:
        self._annotation: Final = annotation
        self._may_be_old: Final = may_be_old
        self._info: Final = type_info(annotation)
        nested = list(types_in(self._info))
        wanted = {id(one) for one in nested if self._may_need_pydantic(one)}
        self._on_the_way: Final = {
            id(one) for one in nested if wanted and not wanted.isdisjoint(map(id, types_in(one)))
        }
        """The `id` of each type that is or contains a dataclass which Pydantic may have to load."""

    def _may_need_pydantic(self, info: Any) -> bool:
        return _has_custom_fields(info) or (self._may_be_old and bool(_factory_fields(info)))

    def load(self, data: Any) -> Any:
        if self._on_the_way:
            data = self._prepare(self._info, data)
        return msgspec.convert(data, self._annotation, str_keys=True, dec_hook=self._load_other)

    def _prepare(self, info: Any, data: Any) -> Any:
        """Return the data with instances in it. msgspec reports what does not fit the type."""
        if id(info) not in self._on_the_way:
            return data
        if isinstance(info, infos.Metadata):
            return self._prepare(info.type, data)
        if isinstance(info, infos.UnionType):
            return self._prepare_union(info, data)
        lacks_default = isinstance(data, dict) and not data.keys() >= _factory_fields(info)
        if not (_has_custom_fields(info) or lacks_default):
            return self._prepare_parts(info, data)
        if self._may_be_old and isinstance(data, dict) and not _has_output(info.cls, data):
            with contextlib.suppress(Exception):  # user code; Pydantic may yet load it
                return self._load_old_dataclass(info, data)
        return self._load_dataclass(info.cls, data)

    def _prepare_parts(self, info: Any, data: Any) -> Any:
        if isinstance(data, dict | list):
            data = data.copy()
            for step, part_info in part_types(info, data):
                data[step] = self._prepare(part_info, data[step])
        return data

    def _prepare_union(self, info: infos.UnionType, data: Any) -> Any:
        """At most one member changes the data, because msgspec requires that JSON tells which."""
        members = [one for one in info.types if not isinstance(one, infos.NoneType)]
        if data is None and info.includes_none:
            return None
        for member in members:
            if not _has_custom_fields(member) or isinstance(data, dict) or len(members) == 1:
                data = self._prepare(member, data)
            else:  # a `model_serializer` may give anything
                with contextlib.suppress(ValueError):
                    data = self._prepare(member, data)
        return data

    def _load_dataclass(self, kind: Any, data: Any) -> Any:
        """Let Pydantic make the record, and msgspec load the fields that msgspec has saved."""
        record = _validate(kind, json_values.encode(data))
        for name, loader in _field_loaders(kind, may_be_old=self._may_be_old).items():
            if name not in _custom_fields_of(kind) and name in data:
                with contextlib.suppress(msgspec.ValidationError):  # a validator has converted it
                    object.__setattr__(record, name, loader.load(data[name]))
        return record

    def _load_old_dataclass(self, info: infos.DataclassType, data: dict[str, Any]) -> Any:
        """Let msgspec make the record. It takes a `Field(...)` itself for the field's default."""
        parts = self._prepare_parts(info, data)
        record: Any = msgspec.convert(parts, info.cls, str_keys=True, dec_hook=self._load_other)
        for name in _factory_fields(info) - data.keys():
            if hasattr(field := getattr(record, name), "default_factory"):
                if field.is_required():
                    raise ValueError(f"field {name} is missing")
                object.__setattr__(record, name, field.get_default(call_default_factory=True))
        return record

    def _load_other(self, kind: Any, data: Any) -> Any:
        if hasattr(kind, "model_validate_json"):  # Pydantic
            return _load_model(kind, json_values.encode(data))
        if (typing.get_origin(kind) or kind) is OrderedDict:
            entries = types.GenericAlias(dict, typing.get_args(kind) or (Any, Any))
            return OrderedDict(_loader_of(entries, may_be_old=self._may_be_old).load(data))
        raise TypeError(f"a {kind.__name__} cannot be loaded from JSON; use `encode` and `decode`")


_loader_of: Final = functools.lru_cache(maxsize=_CLASSES_MAX)(_Loader)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _field_loaders(kind: Any, *, may_be_old: bool) -> dict[str, _Loader]:
    """Leave out the generic fields whose arguments only Pydantic knows."""
    record = typing.get_origin(kind) or kind
    annotations = typing.get_type_hints(record)
    variables = getattr(record, "__parameters__", ())
    arguments = dict(zip(variables, typing.get_args(kind), strict=False))
    names = [field.name for field in dataclasses.fields(record)]
    return {
        name: _Loader(substituted(annotations[name], arguments), may_be_old=may_be_old)
        for name in names
        if arguments.keys() >= set(variables_in(annotations[name]))
    }


def _has_output(kind: Any, data: dict[str, Any]) -> bool:
    """Whether a custom field of a record's data can only have come from its serializer."""
    try:
        record = _validate(kind, json_values.encode(data))
    except Exception:  # noqa: BLE001 - user code, which may reject a clear text in any way
        return False
    loaders = _field_loaders(kind, may_be_old=True)
    for name in _custom_fields_of(kind) & loaders.keys() & data.keys():
        try:
            plain = loaders[name].load(data[name])
        except Exception:  # noqa: BLE001 - an earlier release saved only what it could load
            return True
        if plain != getattr(record, name) and _is_output(kind, record, data, name):
            return True
    return False


def _is_output(kind: Any, record: Any, data: dict[str, Any], name: str) -> bool:
    """Whether the field's validator has recognised its serializer's output.

    That it accepts the data proves nothing, unless it leaves the same value alone when that is in
    the clear. A cipher, whose output differs each time, may also reject the clear value. An
    encoding such as Base64 may not, because another clear value can be valid Base64.
    """
    part, is_cipher = getattr(record, name), False
    with contextlib.suppress(Exception):  # user code
        output = dump(record, {name})[name]
        is_cipher = output != dump(record, {name})[name]
        if not is_cipher and output != data[name]:
            return False
        clear = data | {name: json_values.to_builtins(part, 0)}
        return bool(getattr(_validate(kind, json_values.encode(clear)), name) == part)
    return is_cipher


def _has_custom_fields(info: Any) -> bool:
    return isinstance(info, infos.DataclassType) and bool(_custom_fields_of(info.cls))


def _custom_fields_of(kind: Any) -> frozenset[str]:
    return custom_fields(typing.get_origin(kind) or kind)


def _factory_fields(info: Any) -> set[str]:
    """If one of these is missing, msgspec would take Pydantic's `Field(...)` for its value."""
    if not isinstance(info, infos.DataclassType):
        return set()
    if not is_pydantic_class(typing.get_origin(info.cls) or info.cls):
        return set()
    return {field.name for field in info.fields if hasattr(field.default, "default_factory")}


def part_types(info: Any, data: dict[str, Any] | list[Any]) -> list[tuple[Any, Any]]:
    """Return the step and the type of each part. There are none if the data has another shape."""
    fields, tag = getattr(info, "fields", ()), getattr(info, "tag", None)
    is_array = isinstance(info, infos.NamedTupleType) or getattr(info, "array_like", False)
    if isinstance(data, dict):
        if hasattr(info, "value_type"):
            return [(key, info.value_type) for key in data]
        if is_array or (tag is not None and data.get(info.tag_field, tag) != tag):
            return []
        return [(one.encode_name, one.type) for one in fields if one.encode_name in data]
    if hasattr(info, "item_type"):
        return [(index, info.item_type) for index in range(len(data))]
    if tag is not None and data[:1] != [tag]:
        return []
    items = [one.type for one in fields] if is_array else getattr(info, "item_types", ())
    return list(zip(range(0 if tag is None else 1, len(data)), items, strict=False))


def _load_model(kind: Any, text: bytes) -> Any:
    return by_name(kind.model_validate_json, text)


def _validate(kind: Any, text: bytes) -> Any:
    return by_name(adapter_of(kind).validate_json, text)


def by_name(validate: Callable[..., Any], data: object, **options: object) -> Any:
    """Fields are saved by name, which a class with aliases accepts only on request."""
    return validate(data, **options, **{"by_name": True} if _accepts_names(validate) else {})


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _accepts_names(validate: Callable[..., Any]) -> bool:
    return "by_name" in inspect.signature(validate).parameters  # since Pydantic 2.11
