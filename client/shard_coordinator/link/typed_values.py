"""Sends standard values that MessagePack would change, such as tuples, sets, UUIDs and dates.

A value is described as a scalar, or as the name of its type with its contents. Only the listed
types are rebuilt. A subclass of them is not sent, because it would arrive without its attributes.
"""

import contextlib
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec

from shard_coordinator.link.portable import VALUE_BYTES_MAX

_CONTAINERS: Final = {kind.__name__: kind for kind in (tuple, set, frozenset, list)}
_AS_TEXT: Final = {kind.__name__: kind for kind in (UUID, Decimal, datetime, date, time, timedelta)}
_KINDS: Final = frozenset({dict, *_CONTAINERS.values(), *_AS_TEXT.values()})
_SCALARS: Final = (str, bytes, int, float, bool, type(None))
_EXACT_SCALARS: Final = frozenset(_SCALARS)


def typed_items(items: Iterable[tuple[str, object]]) -> dict[str, object]:
    """Describe the items from which `rebuild_items` makes an equal value."""
    typed = {}
    for name, value in items:
        if type(value) not in _KINDS:  # not even looked at, because that could load a lazy object
            continue
        with contextlib.suppress(Exception):  # the comparison is user code
            # This also rejects a cycle, and bounds the work below.
            if len(msgspec.msgpack.encode(value)) <= VALUE_BYTES_MAX:
                described = msgspec.msgpack.decode(msgspec.msgpack.encode(_describe(value)))
                if _rebuild(described) == value:
                    typed[name] = described
    return typed


def rebuild_items(typed: Mapping[str, object]) -> dict[str, object]:
    """Return the values of `typed_items`, except those with a type of a later release."""
    values = {}
    for name, described in typed.items():
        with contextlib.suppress(KeyError):
            values[name] = _rebuild(described)
    return values


def _describe(value: Any) -> object:
    kind, name = type(value), type(value).__name__
    if issubclass(kind, _SCALARS):  # a `StrEnum` arrives as its text, as it does in a plain list
        return value
    if kind is dict:
        return name, [_describe(part) for item in value.items() for part in item]
    if _CONTAINERS.get(name) is kind:
        is_flat = _EXACT_SCALARS.issuperset(map(type, value))
        return name, value if is_flat else [*map(_describe, value)]
    if _AS_TEXT.get(name) is kind:
        return name, msgspec.to_builtins(value)
    raise TypeError(name)


def _rebuild(described: Any) -> object:
    if type(described) is not list:
        return described
    name, contents = described
    if name in _AS_TEXT:
        return msgspec.convert(contents, _AS_TEXT[name])
    parts = map(_rebuild, contents) if list in map(type, contents) else iter(contents)
    if name == "dict":
        return dict(zip(parts, parts, strict=True))
    return _CONTAINERS[name](parts)
