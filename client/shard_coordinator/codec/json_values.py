"""Converts values to JSON and back, without changing the data of JSON's own types.

orjson is ten times as fast as `json`, but rejects integers above 64 bits and lone surrogates, which
any client can send, and turns infinity and NaN into null. `json` handles those values.

A part that JSON lacks, such as a date or an integer key, is converted in Python, which is thirty
times as slow. orjson does not say where such a part is, so it is given ever smaller pieces of the
value, and only those that it rejects are converted.
"""

import enum
import json  # noqa: TID251 - see above
import math
import re
import sys
import uuid
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from shard_coordinator.codec import plain_values, pydantic_dumps
from shard_coordinator.codec.stand_ins import with_stand_ins

Path = list[str | int]
OnConversion = Callable[[Path, str, Any], None]
"""Gets the path and a description of a part that will come back as another type, and the part."""

JSON_SCALARS: Final = plain_values.JSON_SCALARS
JSON_CONTAINERS: Final = {dict, list}
_SCALAR_CLASSES: Final = (str, int, float)
_NON_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")  # such a float in MessagePack
_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_PIECE_ITEMS: Final = 64
_PIECE_DEPTH_MAX: Final = 8  # each level may serialise all that is below it once more


def _ignore(_path: Path, _what: str, _part: Any) -> None:
    pass


def encode(value: Any, on_conversion: OnConversion = _ignore) -> bytes:
    """Return the value as JSON. Raises TypeError or ValueError if it has no JSON form."""
    try:
        return _dump(value)
    except TypeError, OverflowError:
        form = _json_form(value, [], on_conversion)
    try:
        return _dump(form)
    except TypeError, OverflowError:
        return _dump_slowly(form)


def _dump(value: Any) -> bytes:
    text = plain_values.dumps(value)
    if _has_lost_float(value, text):
        return _dump_slowly(value)
    return bytes(memoryview(text))  # the original keeps a buffer of at least 4 KB


def _has_lost_float(value: Any, text: bytes) -> bool:
    return b"null" in text and bool(_NON_FINITE.search(msgspec.msgpack.encode(value)))


def encode_typed(value: Any, levels: float) -> bytes:
    """Like `encode(to_builtins(...))`, but three times as fast, and two keys may become one.

    Raises TypeError for a part that msgspec does not know, such as a Pydantic model.
    """
    ready = with_stand_ins(value, levels)
    try:
        text = msgspec.json.encode(ready)
        if not _has_lost_float(ready, text):
            return bytes(memoryview(text))  # without the spare room of its buffer
    except UnicodeError, OverflowError:  # a lone surrogate, or an integer above 64 bits
        pass
    return encode(to_builtins(ready, 0))


def _dump_slowly(value: Any) -> bytes:
    return json.dumps(with_stand_ins(value), separators=(",", ":"), default=to_builtins).encode()


def decode(text: str | bytes) -> Any:
    """Return the value of a JSON text."""
    try:
        return msgspec.json.decode(text)
    except ValueError:  # NaN, or a lone surrogate
        return json.loads(text)


def with_escapes(text: bytes) -> bytes:
    """Return a JSON text of the same value in ASCII."""
    if text.isascii():
        return text
    return _NON_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text.decode()).encode()


def raw_members(text: bytes | msgspec.Raw) -> dict[str, Any]:
    """Return the text of each member of a JSON object. Raises ValueError, also for a NaN."""
    return msgspec.json.decode(text, type=dict[str, msgspec.Raw])


def to_builtins(value: Any, levels: float = math.inf) -> Any:
    """Return the fields of a dataclass, `Struct` or Pydantic model, or the text of a date."""
    return msgspec.to_builtins(with_stand_ins(value, levels), enc_hook=_dump_other)


def dump_model(model: Any) -> Any:
    """Return the fields of a Pydantic model, by name."""
    if has_stock_method(type(model), "model_dump"):
        return pydantic_dumps.dump(model)
    return model.model_dump(mode="json", round_trip=True, by_alias=False)


def has_stock_method(kind: Any, name: str) -> bool:
    """Whether this is a Pydantic model that has not overridden the method."""
    if not (isinstance(kind, type) and hasattr(kind, "model_validate_json")):
        return False
    owner = next((base for base in kind.__mro__ if name in vars(base)), None)
    pydantic: Any = sys.modules.get("pydantic")
    return pydantic is not None and owner is pydantic.BaseModel


def path_text(path: Path) -> str:
    """Return the path as a Python expression."""
    return "value" + "".join(f"[{step!r:.60}]" for step in path)


def _dump_other(value: Any) -> Any:
    if hasattr(value, "model_dump"):  # Pydantic
        return dump_model(value)
    if hasattr(value, "tolist"):  # NumPy and `array`
        return value.tolist()
    if isinstance(value, deque):
        return list(value)
    if isinstance(value, Mapping):
        return dict(value)
    for kind in (str, int, float):
        if isinstance(value, kind):
            return json.loads(json.dumps(value))
    raise TypeError(f"a {type(value).__name__} has no JSON form")


def _json_form(value: Any, path: Path, on_conversion: OnConversion) -> Any:
    form: Any
    if isinstance(value, dict):
        form = (
            value.copy() if type(value) is dict else plain_values.in_own_order(value)
        )  # for threads
        steps: Any = list(form)
    elif isinstance(value, list | tuple):
        form = list(value)
        steps = range(len(form))
    elif value is None or isinstance(value, _SCALAR_CLASSES):
        return value
    else:
        return _json_form(_convert(value, path, on_conversion), path, on_conversion)
    is_long = len(form) > _PIECE_ITEMS
    for step in _steps_of_rejected_pieces(form, steps, path) if is_long else steps:
        part = form[step]
        if type(part) in JSON_SCALARS or (not is_long and _is_json(part, path)):
            continue
        path.append(step)
        form[step] = _json_form(part, path, on_conversion)
        path.pop()
    return _with_text_keys(form, path, on_conversion) if type(form) is dict else form


def _steps_of_rejected_pieces(form: Any, steps: Sequence[Any], path: Path) -> Iterator[Any]:
    parts = list(form.values()) if type(form) is dict else form
    for start in range(0, len(parts), _PIECE_ITEMS):
        if not _is_json(parts[start : start + _PIECE_ITEMS], path):
            yield from steps[start : start + _PIECE_ITEMS]


def _is_json(part: Any, path: Path) -> bool:
    """Whether the part is known to need no conversion."""
    is_tried = type(part) in JSON_CONTAINERS and len(path) < _PIECE_DEPTH_MAX
    return is_tried and plain_values.is_plain(part)


def _convert(part: Any, path: Path, on_conversion: OnConversion) -> Any:
    try:
        converted = to_builtins(part)
    except TypeError as error:
        raise TypeError(f"{path_text(path)}: {error}") from error
    if not isinstance(part, uuid.UUID | enum.Enum):
        on_conversion(path, f"a {type(part).__name__}", part)
    return converted


def _with_text_keys(form: dict[Any, Any], path: Path, on_conversion: OnConversion) -> Any:
    kinds = set(map(type, form))
    if kinds == {str}:
        return form
    if kinds == {int}:  # they cannot collide, and a warning does not tell them apart
        first = next(iter(form))
        on_conversion([*path, first], "a key of type int", first)
        return dict(zip(map(str, form), form.values(), strict=True))
    members = {}
    for key, part in form.items():
        key_path = [*path, key]
        if (text := key_text(key, key_path)) in members:
            raise colliding_keys(key_path, text)
        if not isinstance(key, str):
            on_conversion(key_path, f"a key of type {type(key).__name__}", key)
        members[text] = part
    return members


def colliding_keys(path: Path, text: str) -> ValueError:
    """Return the error for a key that would overwrite another one."""
    return ValueError(
        f"{path_text(path)}: two keys of this dict become {text!r:.60} in JSON; use only `str`"
        " keys, or give SqlStore a `type` that declares theirs"
    )


def key_text(name: object, path: Path) -> str:
    """Return a dict's key as JSON has it. Raises TypeError if it cannot be a key there."""
    if isinstance(name, str):
        return name
    converted = _json_form(name, path, _ignore)
    if isinstance(converted, list | dict):
        raise TypeError(f"{path_text(path)}: a {type(name).__name__} cannot be a key in JSON")
    return converted if isinstance(converted, str) else json.dumps(converted)
