"""Converts the values of a web request so that another worker can rebuild them."""

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast

import msgspec

VALUE_BYTES_MAX: Final = 64 * 1024


def to_builtin(value: Any) -> object:
    """Convert what ASGI allows and MessagePack does not: subclasses, and any iterable."""
    if isinstance(value, str):
        return str.__str__(value)  # `str()` would call an override, which can return a subclass
    for base in (bytes, int, float):
        if isinstance(value, base):
            return base(cast("Any", value))
    return dict(value) if isinstance(value, Mapping) else list(value)


def plain_items(items: Iterable[tuple[str, object]]) -> dict[str, object]:
    """Return the items that would arrive unchanged, such as text, numbers, lists and dicts."""
    plain = {}
    for name, value in items:
        with contextlib.suppress(Exception):  # the comparison is user code
            if _on_arrival(value) == value:
                plain[name] = value
    return plain


def _on_arrival(value: object) -> object:
    """Return what the other worker would decode. Raises if the value cannot be sent."""
    data = msgspec.msgpack.encode(value)
    if len(data) > VALUE_BYTES_MAX:
        raise ValueError("too large")
    return msgspec.msgpack.decode(data)
