"""Converts values to JSON and back, without changing the data of JSON's own types.

orjson is ten times as fast as `json`, but rejects integers above 64 bits and lone surrogates, which
any client can send, and turns infinity and NaN into null. `json` handles those values.
"""

import enum
import json  # noqa: TID251 - see above
import re
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

Path = list[str | int]
OnConversion = Callable[[Path, str], None]
"""Gets the path and a description of a part that will come back as another type."""

_NON_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")  # such a float in MessagePack


def encode(value: Any, on_conversion: OnConversion = lambda _path, _what: None) -> bytes:
    """Return the value as JSON. Raises TypeError or ValueError if it has no JSON form."""
    import orjson  # noqa: PLC0415 - importing the kit does not load it

    strict = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
    try:
        text = orjson.dumps(value, option=strict)
        if b"null" not in text or not _NON_FINITE.search(msgspec.msgpack.encode(value)):
            return bytes(memoryview(text))  # the original keeps a buffer of at least 4 KB
    except (TypeError, OverflowError):
        # This conversion is slow. A value that orjson accepts does not need it, even with a NaN.
        value = _json_form(value, [], on_conversion)
    return json.dumps(value, separators=(",", ":"), default=to_builtins).encode()


def decode(text: str | bytes) -> Any:
    """Return the value of a JSON text."""
    try:
        return msgspec.json.decode(text)
    except ValueError:  # NaN, or a lone surrogate
        return json.loads(text)


def to_builtins(value: Any) -> Any:
    """Return the fields of a dataclass, `Struct` or Pydantic model, or the text of a date."""
    return msgspec.to_builtins(value, enc_hook=_dump_other)


def path_text(path: Path) -> str:
    """Return the path as a Python expression."""
    return "value" + "".join(f"[{step!r:.60}]" for step in path)


def _dump_other(value: Any) -> Any:
    if hasattr(value, "model_dump"):  # Pydantic
        return value.model_dump(mode="json", round_trip=True, by_alias=False)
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
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        members = {}
        for name, item in list(value.items()):
            path.append(name)
            text = key_text(name, path)
            if text in members:
                raise colliding_keys(path, text)
            if not isinstance(name, str):
                on_conversion(path, f"a key of type {type(name).__name__}")
            members[text] = _json_form(item, path, on_conversion)
            path.pop()
        return members
    if isinstance(value, list | tuple):
        items = []
        for index, item in enumerate(list(value)):
            path.append(index)
            items.append(_json_form(item, path, on_conversion))
            path.pop()
        return items
    try:
        converted = to_builtins(value)
    except TypeError as error:
        raise TypeError(f"{path_text(path)}: {error}") from error
    if not isinstance(value, uuid.UUID | enum.Enum):
        on_conversion(path, f"a {type(value).__name__}")
    return _json_form(converted, path, on_conversion)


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
    converted = _json_form(name, path, lambda _path, _what: None)
    if isinstance(converted, list | dict):
        raise TypeError(f"{path_text(path)}: a {type(name).__name__} cannot be a key in JSON")
    return converted if isinstance(converted, str) else json.dumps(converted)
