"""Converts values and exceptions so that another worker can rebuild them. No code is sent."""

import contextlib
import sys
from collections.abc import Iterable, Mapping
from functools import reduce
from typing import Any, Final, cast

import msgspec

VALUE_BYTES_MAX: Final = 64 * 1024
_TEXT_MAX: Final = 1000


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


def describe_error(error: Exception) -> dict[str, object]:
    """Return an exception's classes, arguments and attributes. Objects among them become text."""
    kinds = type(error).__mro__
    return {
        "classes": [(one.__module__, one.__qualname__) for one in kinds[: kinds.index(Exception)]],
        "args": [_data_or_text(value) for value in error.args],
        "attributes": {name: _data_or_text(value) for name, value in vars(error).items()},
    }


def _data_or_text(value: object) -> object:
    with contextlib.suppress(Exception):
        return _on_arrival(value)
    with contextlib.suppress(Exception):  # user code
        return _on_arrival(str(value)[:_TEXT_MAX])
    return type(value).__name__


def rebuild_error(
    described: Mapping[str, Any], declared: tuple[type[Exception], ...] | None = None
) -> Exception | None:
    """Return an exception of the first class that this process has already imported.

    With `declared`, that must be one of those classes or a subclass. They are also found by their
    names alone, because a script is `__main__` in its own process only.
    """
    allowed = (Exception,) if declared is None else declared
    for module, name in described["classes"]:
        for kind in _classes_named(module, name, declared or ()):
            with contextlib.suppress(Exception):  # a class with its own `__new__`
                if not issubclass(kind, allowed):
                    continue
                error: Exception = kind.__new__(kind, *described["args"])
                error.args = tuple(described["args"])
                vars(error).update(described["attributes"])
                return error
    return None


def _classes_named(module: str, name: str, declared: Iterable[type]) -> list[Any]:
    found: list[Any] = []
    with contextlib.suppress(Exception):  # a local class
        found.append(reduce(getattr, name.split("."), sys.modules[module]))
    return [*found, *(kind for kind in declared if kind.__qualname__ == name)]
