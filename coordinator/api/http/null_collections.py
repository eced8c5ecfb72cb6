"""Rewrites a request body in which `null` stands for a list or a map, as Go encodes an empty one.

Such a field counts as omitted. Only a body that failed to decode is rewritten, so other requests
cost nothing extra.
"""

from functools import cache
from itertools import islice
from types import ModuleType
from typing import Final

import msgspec
from msgspec import Raw
from msgspec.inspect import (
    CollectionType,
    DictType,
    StructType,
    Type,
    UnionType,
    type_info,
)

_type_info: Final = cache(type_info)


def without_null_collections(payload: bytes, record: type, codec: ModuleType) -> bytes:
    """Return the body without those nulls. `codec` is `msgspec.json` or `msgspec.msgpack`."""
    return bytes(_rewrite(Raw(payload), _type_info(record), codec))


def _rewrite(value: Raw, expected: Type, codec: ModuleType) -> Raw:
    """Rewrite the records in a value. The rest stays encoded, however large it is."""
    try:
        match expected:
            case StructType():
                return Raw(codec.encode(_rewrite_fields(value, expected, codec)))
            case UnionType(types):
                for member in types:
                    value = _rewrite(value, member, codec)
            case CollectionType(item_type) if _has_collection_field(item_type):
                items = codec.decode(value, type=list[Raw])
                return Raw(codec.encode([_rewrite(item, item_type, codec) for item in items]))
            case DictType(_, value_type) if _has_collection_field(value_type):
                entries = codec.decode(value, type=dict[str, Raw])
                for key in islice(entries, expected.max_length):  # a longer map is refused anyway
                    entries[key] = _rewrite(entries[key], value_type, codec)
                return Raw(codec.encode(entries))
    except msgspec.ValidationError:
        pass  # The value has another type. If that is wrong, the caller's decoder says where.
    return value


def _rewrite_fields(value: Raw, record: StructType, codec: ModuleType) -> dict[str, Raw]:
    null = Raw(codec.encode(None))
    given: dict[str, Raw] = codec.decode(value, type=dict[str, Raw])
    for field in record.fields:
        name = field.encode_name
        if name not in given:
            continue
        if given[name] != null:
            given[name] = _rewrite(given[name], field.type, codec)
        elif _is_collection(field.type):
            del given[name]
    return given


def _is_collection(expected: Type) -> bool:
    return isinstance(expected, CollectionType | DictType)


def _has_collection_field(expected: Type) -> bool:
    return isinstance(expected, StructType) and any(_is_collection(f.type) for f in expected.fields)
