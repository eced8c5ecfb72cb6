"""Compares a value with what a load of its snapshot gives."""

import enum
import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

from shard_coordinator.codec.contents import digest_of
from shard_coordinator.codec.json_values import JSON_SCALARS, Path, colliding_keys, path_text
from shard_coordinator.codec.parts import (
    MISSING,
    find_step,
    is_container,
    parts_of,
    step_text,
    without_root_model,
)

MASK: Final = b"**********"
"""What Pydantic writes in place of a secret."""

_FEW_PARTS: Final = 32  # with more, it pays to look for an exact copy first
_PARTS_PER_ITEM_MAX: Final = 256  # or else each item is compared by itself

Ids = tuple[int, ...]
"""The `id` of each value that encloses a part, which may refer back to one of them."""


def differences(
    value: Any, loaded: Any, path: Path, enclosing: Ids = ()
) -> Iterator[tuple[Path, Any]]:
    """Yield the path and the content of each part that the load has dropped, changed or added."""
    if id(value) in enclosing or is_equal(value, loaded):
        return
    parts, loaded_parts = parts_of(value), parts_of(loaded)
    if parts is None or loaded_parts is None or isinstance(value, set | frozenset):
        if type(value) is not type(loaded) or is_comparable(value):
            yield path, value
        return
    if not _has_kept_type(value, loaded):
        yield path, value
    for step, part in list(parts.items()):
        if step in loaded_parts:
            yield from differences(part, loaded_parts[step], [*path, step], (*enclosing, id(value)))
        else:
            yield [*path, step], part
    if len(loaded_parts) > len(parts):
        yield path, value


def is_comparable(value: Any) -> bool:
    """Whether the value has parts or a usable `==`. A lock and a NumPy array have neither."""
    if isinstance(value, enum.Enum) or parts_of(value) is not None:
        return True
    kind: Any = type(value)
    return kind.__eq__ is not object.__eq__ and is_equal(value, value)


def is_equal(value: Any, loaded: Any) -> bool:
    """Like `==`, but it never raises, and NaN equals NaN."""
    try:
        return bool(value == loaded) or (math.isnan(value) and math.isnan(loaded))
    except Exception:  # noqa: BLE001 - the value's own `==`, or not a number
        return False


def _has_kept_type(value: Any, loaded: Any) -> bool:
    if is_container(value):  # a `defaultdict` equals a dict
        return isinstance(value, type(loaded))
    return type(value) is type(loaded)


def require_true_row(value: Any, loaded: Any, path: Path, enclosing: Ids = ()) -> None:
    """Raise ValueError if the row would have a mask for a secret, or one key for two."""
    value, loaded = without_root_model(value), without_root_model(loaded)
    if _is_masked(value, loaded):
        hint = "add a field_serializer that reveals or encrypts it"
        raise ValueError(f"{path_text(path)}: Pydantic would save the secret as asterisks; {hint}")
    parts, loaded_parts = parts_of(value), parts_of(loaded)
    if parts is None or loaded_parts is None or id(value) in enclosing:
        return
    if len(parts) > _FEW_PARTS and _is_exact_copy(value, loaded, len(parts) * _PARTS_PER_ITEM_MAX):
        return
    if isinstance(value, Mapping) and len(loaded_parts) < len(parts):
        _require_distinct_keys(value, path)
    for step, part in list(parts.items()):
        loaded_step = find_step(step, loaded_parts)
        if hasattr(step, "get_secret_value"):  # a secret as a dict's key
            require_true_row(step, next(iter(loaded_parts), None), [*path, step])
        if loaded_step is not MISSING and type(part) not in JSON_SCALARS:
            require_true_row(
                part, loaded_parts[loaded_step], [*path, step], (*enclosing, id(value))
            )


def _is_exact_copy(value: Any, loaded: Any, parts_max: int) -> bool:
    digest = digest_of(value, parts_max)
    return digest is not None and digest == digest_of(loaded, parts_max)


def _is_masked(value: Any, loaded: Any) -> bool:
    if not hasattr(type(value), "get_secret_value"):
        return False
    if hasattr(type(loaded), "get_secret_value"):
        loaded = loaded.get_secret_value()
    return loaded != value.get_secret_value() and loaded in (MASK, MASK.decode(), str(value))


def _require_distinct_keys(mapping: Mapping[Any, Any], path: Path) -> None:
    texts = set()
    for key in mapping:
        if (text := step_text(key)) in texts:
            raise colliding_keys([*path, key], text)
        texts.add(text)
