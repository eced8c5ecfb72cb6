"""Sends standard values that MessagePack would change, such as tuples, sets, UUIDs and dates.

Of the kinds in `values.descriptions`, a forwarded request has only those that 0.21.0 knows. A
subclass of them is not sent, because it would arrive without its attributes.
"""

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from shard_coordinator.link.portable import VALUE_BYTES_MAX
from shard_coordinator.values.descriptions import SCALARS, SEQUENCES, TEXT_KINDS, rebuild

_CONTAINERS: Final = {kind.__name__: kind for kind in SEQUENCES}
_AS_TEXT: Final = {kind.__name__: kind for kind in TEXT_KINDS}
_KINDS: Final = frozenset({dict, *_CONTAINERS.values(), *_AS_TEXT.values()})
_SCALAR_BASES: Final = tuple(SCALARS)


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
                if rebuild(described) == value:
                    typed[name] = described
    return typed


def rebuild_items(typed: Mapping[str, object]) -> dict[str, object]:
    """Return the values of `typed_items`, except those with a type of a later release."""
    values = {}
    for name, described in typed.items():
        with contextlib.suppress(LookupError):
            values[name] = rebuild(described)
    return values


def _describe(value: Any) -> object:
    kind, name = type(value), type(value).__name__
    if issubclass(
        kind, _SCALAR_BASES
    ):  # a `StrEnum` arrives as its text, as it does in a plain list
        return value
    if kind is dict:
        return name, [_describe(part) for item in value.items() for part in item]
    if _CONTAINERS.get(name) is kind:
        is_flat = SCALARS.issuperset(map(type, value))
        return name, value if is_flat else [*map(_describe, value)]
    if _AS_TEXT.get(name) is kind:
        return name, msgspec.to_builtins(value)
    raise TypeError(name)
