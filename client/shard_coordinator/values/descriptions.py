"""Describes a value that has no declared type, so that another worker can rebuild it exactly.

A *description* is a scalar, or the name of a kind with its contents. It has no code, and names a
class only so that a reader which has already imported that class can use it.
"""

import contextlib
import enum
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import reduce
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext

from shard_coordinator.codec.plain_values import in_own_order
from shard_coordinator.values.zones import describe_time, needs_description, rebuild_time

SCALARS: Final[frozenset[type]] = frozenset({str, bytes, int, float, bool, type(None)})
TEXT_KINDS: Final = (UUID, Decimal, datetime, date, time, timedelta)
"""The classes that msgspec sends as text."""
SEQUENCES: Final = (list, tuple, set, frozenset)


def _by_name(*kinds: Any) -> dict[str, Any]:
    return {kind.__name__: kind for kind in kinds}


_AS_TEXT: Final = _by_name(*TEXT_KINDS)
_AS_STR: Final = _by_name(
    complex, Fraction, IPv4Address, IPv6Address, type(Path()), PurePosixPath, PureWindowsPath
)
_SEQUENCES: Final = _by_name(*SEQUENCES)
_MAPPINGS: Final = _by_name(dict, OrderedDict, Counter)
_FACTORIES: Final = _by_name(*SEQUENCES, dict, int, float, str, Decimal, Counter)
_FLAT: Final = SCALARS - {int}
_INTS: Final = range(-(1 << 63), 1 << 64)  # of MessagePack

type Other = Callable[[Any], object]
"""Describes any further kind of part, or raises TypeError."""


def describe(value: Any, other: Other) -> object:  # noqa: PLR0911 - one line for each kind
    """Describe the standard library's values, enums and named tuples. `other` gets the rest."""
    kind, name = type(value), type(value).__name__
    if kind in SCALARS:
        return ("int", hex(value)) if kind is int and value not in _INTS else value
    if _SEQUENCES.get(name) is kind:
        is_flat = _FLAT.issuperset(map(type, value))
        return name, value if is_flat else [describe(part, other) for part in value]
    if _MAPPINGS.get(name) is kind:
        return name, _entries(value, other)
    if kind in (datetime, time) and needs_description(value):
        return "zoned", describe_time(value)
    if _AS_TEXT.get(name) is kind:
        return name, msgspec.to_builtins(value)
    if _AS_STR.get(name) is kind:
        return name, str(value)
    if kind is defaultdict and value.default_factory in _FACTORIES.values():
        return name, [value.default_factory.__name__, _entries(value, other)]
    if kind is deque:
        return name, [value.maxlen, describe(list(value), other)]
    if kind is bytearray or kind is Ext:
        return name, value if kind is bytearray else [value.code, value.data]
    if issubclass(kind, enum.Enum):
        is_scalar = issubclass(kind, str | int)
        return "member", [*name_of(kind), is_scalar, describe(value.value, other)]
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return "row", [*name_of(kind), value._fields, describe(tuple(value), other)]
    return other(value)


def _entries(mapping: dict[Any, Any], other: Other) -> list[object]:
    return [describe(part, other) for entry in in_own_order(mapping).items() for part in entry]


def rebuild(  # noqa: C901, PLR0911 - one line for each kind
    described: Any, other: Callable[[str, Any], object] | None = None
) -> Any:
    """Return the value of a description. `other` gets the kinds that `describe` gave to its own.

    Raises LookupError for a kind or a class that this process lacks. But a named tuple, and an enum
    of texts or integers, then arrive as their base, which they equal.
    """
    if type(described) is not list:
        return described
    name, contents = described
    if name in _SEQUENCES:
        return _SEQUENCES[name](_rebuild_all(contents, other))
    if name in _MAPPINGS:
        parts = iter(_rebuild_all(contents, other))
        entries = dict(zip(parts, parts, strict=True))
        return entries if name == "dict" else _MAPPINGS[name](entries)
    if name in _AS_TEXT:
        return msgspec.convert(contents, _AS_TEXT[name])
    if name in _AS_STR:
        return _AS_STR[name](contents)
    match name:
        case "zoned":
            return rebuild_time(contents)
        case "int":
            return int(contents, 16)
        case "bytearray" | "Ext":
            return Ext(*contents) if name == "Ext" else bytearray(contents)
        case "defaultdict":
            return defaultdict(_FACTORIES[contents[0]], rebuild(["dict", contents[1]], other))
        case "deque":
            return deque(rebuild(contents[1], other), contents[0])
        case "member" | "row":
            module, qualname, detail, content = contents
            convert = _member if name == "member" else _row
            return convert(imported_class(module, qualname), detail, rebuild(content, other))
    if other is None:
        raise LookupError(f"unknown kind of value {name!r:.100}")
    return other(name, contents)


def _rebuild_all(parts: list[Any], other: Callable[[str, Any], object] | None) -> list[Any]:
    return [rebuild(part, other) for part in parts] if list in map(type, parts) else parts


def _member(kind: Any, is_scalar: bool, value: object) -> object:  # noqa: FBT001 - as it is sent
    if kind is not None and issubclass(kind, enum.Enum):
        with contextlib.suppress(ValueError):  # a member of a later version
            return kind(value)
    if not is_scalar:
        raise LookupError("unknown member of an enum")
    return value


def _row(kind: Any, fields: list[str], items: tuple[object, ...]) -> object:
    is_same = getattr(kind, "_fields", None) == tuple(fields) and issubclass(kind, tuple)
    return tuple.__new__(kind, items) if is_same else items


def name_of(kind: type) -> tuple[str, str]:
    """Return the arguments of `imported_class`."""
    return kind.__module__, kind.__qualname__


def imported_class(module: str, qualname: str) -> Any:
    """Return the class, or None if it is local or its module is not imported."""
    with contextlib.suppress(Exception):  # a module's `__getattr__` is user code
        found: object = reduce(getattr, qualname.split("."), sys.modules[module])
        if isinstance(found, type):
            return found
    return None
