"""Finds the parts of a typed value that did not survive its conversion to JSON and back."""

import contextlib
import dataclasses
import math
from collections.abc import Iterator
from typing import Any

import msgspec


def differences(value: Any, loaded: Any, path: list[Any]) -> Iterator[tuple[list[Any], Any]]:
    """Yield the path and the content of each part of `value` that `loaded` lacks or has changed."""
    with contextlib.suppress(Exception):  # the value's own `==`
        if value == loaded or (math.isnan(value) and math.isnan(loaded)):
            return
    parts, loaded_parts = _parts(value), _parts(loaded)
    if parts is None or loaded_parts is None:
        yield path, value
        return
    for name, part in parts.items():
        if name in loaded_parts:
            yield from differences(part, loaded_parts[name], [*path, name])
        else:
            yield [*path, name], part


def _parts(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return vars(value) if hasattr(value, "model_dump") else None  # Pydantic
