"""Tells a repeat from another request with the same ID, without keeping the first request.

A hash of the request's bytes would differ for a new trace ID in a field with `compare=False`, for
a set in another order, and after each deploy that adds a field. So the hash is of the decoded
value's compared parts. The receipt also lists the fields that went into it, and a repeat is hashed
with only those. If its type has lost one of them, nothing shows a difference, and it is a repeat.

Receipts keep these hashes, so the forms below must not change.
"""

import dataclasses
import enum
import functools
import hashlib
from collections.abc import Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final

import msgspec

from shard_coordinator.codec.parts import SEQUENCES, attributes_of, saved_fields

_CLASSES_MAX: Final = 1024
_HASH_BYTES: Final = 16
_PLAIN: Final = frozenset({str, int, bool, bytes, type(None)})
_encode: Final = msgspec.json.Encoder().encode

type Fields = dict[str, list[str]]
"""By the path of some records, the compared fields that all of them have."""


class _LostFieldError(Exception):
    """A record lacks a field that the first request had."""


def hash_request(request: object, salt: bytes) -> tuple[bytes, Fields]:
    """Return the hash of a call's first request, and its fields."""
    fields: Fields = {}
    try:
        return _hash(request, salt, fields, is_first=True), fields
    except _LostFieldError:  # a list has records of several classes
        _narrow(request, "", fields)
        return _hash(request, salt, fields, is_first=True), fields


def is_same_request(request: object, salt: bytes, first: bytes, fields: Fields) -> bool:
    """Whether the request may be the one that has this hash."""
    try:
        return _hash(request, salt, fields, is_first=False) == first
    except _LostFieldError:
        return True


def _hash(request: object, salt: bytes, fields: Fields, *, is_first: bool) -> bytes:
    form = _form_of(request, "", fields, is_first=is_first)
    return hashlib.blake2b(_encode(form), digest_size=_HASH_BYTES, salt=salt).digest()


def _form_of(part: Any, path: str, fields: Fields, *, is_first: bool) -> Any:
    if type(part) in _PLAIN:
        return part
    if (record := _compared_parts(part)) is not None:
        tag, path = _tag_of(part), _path_of(part, path)
        names = fields.setdefault(path, sorted(record)) if is_first else fields.get(path, record)
        if not all(map(record.__contains__, names)):
            raise _LostFieldError
        pairs = [
            (name, _form_of(record[name], f"{path}.{name}", fields, is_first=is_first))
            for name in sorted(names)
        ]
        return {"tag": tag, "pairs": pairs}
    form_of, inner = functools.partial(_form_of, fields=fields, is_first=is_first), f"{path}.*"
    if isinstance(part, Mapping):
        pairs = [(form_of(key, f"{path}.#"), form_of(part[key], inner)) for key in part]
        return {"tag": None, "pairs": sorted(pairs, key=lambda pair: _encode(pair[0]))}
    if isinstance(part, SEQUENCES):
        items = [form_of(item, inner) for item in part]
        return sorted(items, key=_encode) if isinstance(part, set | frozenset) else items
    if (content := _content_of(part)) is not part:
        return form_of(content, path)
    return _scalar(part)


def _narrow(part: Any, path: str, fields: Fields) -> None:
    """Keep only the fields that all records of a path have."""
    children: list[tuple[str, Any]] = []
    if (record := _compared_parts(part)) is not None:
        path = _path_of(part, path)
        fields[path] = sorted(record.keys() & fields.get(path, record))
        children += record.items()
    elif isinstance(part, Mapping):
        children += [*(("#", key) for key in part), *(("*", item) for item in part.values())]
    elif isinstance(part, SEQUENCES):
        children += (("*", item) for item in part)
    elif (content := _content_of(part)) is not part:
        _narrow(content, path, fields)
    for step, child in children:
        _narrow(child, f"{path}.{step}", fields)


def _compared_parts(part: Any) -> dict[str, Any] | None:
    if (compared := _compared_fields(part.__class__)) is None:
        return None
    parts = {name: getattr(part, attribute, None) for name, attribute in compared}
    if extra := getattr(part, "model_extra", None):  # its names are data
        parts["+"] = extra
    return parts


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _compared_fields(kind: Any) -> list[tuple[str, str]] | None:
    """Return the name and the attribute of each, or None unless the class is a record."""
    if issubclass(kind, enum.Enum) or attributes_of(kind) is None:
        return None
    ignored = {one.name for one in getattr(kind, "__attrs_attrs__", ()) if not one.eq}
    if dataclasses.is_dataclass(kind):
        ignored |= {one.name for one in dataclasses.fields(kind) if not one.compare}
    fields = saved_fields(kind)
    return [(str(one.step), one.attribute) for one in fields if one.attribute not in ignored]


def _tag_of(record: Any) -> str | int | None:
    return record.__struct_config__.tag if isinstance(record, msgspec.Struct) else None


def _path_of(record: Any, path: str) -> str:
    return path if (tag := _tag_of(record)) is None else f"{path}({tag})"


def _content_of(part: Any) -> Any:
    """Return what an enum or a secret stands for. Any other part stands for itself."""
    if isinstance(part, enum.Enum):
        return part.value
    return part.get_secret_value() if hasattr(type(part), "get_secret_value") else part


def _scalar(part: Any) -> Any:
    """Equal values get one form, also if a deploy has changed an int into a float."""
    if isinstance(part, float):
        return int(part) if part.is_integer() else repr(part)
    if isinstance(part, Decimal) and part.is_finite():
        sign, digits, exponent = part.as_tuple()
        text = "".join(map(str, digits))
        zeros = len(text) - len(text.rstrip("0"))
        return f"{sign}.{text.rstrip('0')}e{int(exponent) + zeros}" if part else "0"
    if isinstance(part, datetime) and part.utcoffset() is not None:
        return str(part - datetime.fromtimestamp(0, UTC))
    if isinstance(part, bytearray | memoryview | msgspec.Raw):
        return bytes(part)
    kind: Any = type(part)
    has_text = kind.__str__ is not object.__str__ or kind.__repr__ is not object.__repr__
    return str(part) if has_text else None  # or else the text would have its address
