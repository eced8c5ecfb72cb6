"""Writes the bytes of a value as JSON, for a message that waits in a table, and reads them back.

A message thus arrives exactly as a call's request would. Plain data stays plain, so that people and
SQL can read it. Any other part becomes an object with one name:

    {"$mark": [code, form, detail]}    see `marks`
    {"$pairs": [[key, value], ...]}    a dict with a key that is no text, or that begins with `$`
    {"$bytes": "text"}                 bytes that are UTF-8, such as a Pydantic model's JSON
    {"$base64": "..."}                 other bytes
    {"$time": "..."}                   a time in UTC
    {"$float": "nan"}                  or an infinity
    {"$ext": [code, bytes]}            an extension of MessagePack within a `Raw`

Messages wait for years, so none of these may ever change its meaning.
"""

import base64
import math
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from shard_coordinator.values.marks import HAS_MARKS, HEADER, Code, Mark, as_key, encode_form

_CODES: Final = frozenset(Code)


def to_json_form(data: bytes) -> tuple[int, Any]:
    """Return the value's flags, and its form as plain JSON data."""
    flags = data[1] if data[0] == HEADER else 0
    hook = _read_extension if flags & HAS_MARKS else None
    return flags, _to_json(msgspec.msgpack.decode(data[2:] if flags else data, ext_hook=hook))


def from_json_form(flags: int, form: Any) -> bytes:
    """Reverse `to_json_form`. Raises ValueError for a name that this release lacks."""
    data = encode_form(_from_json(form))
    return bytes((HEADER, flags)) + data if flags else data


def _read_extension(code: int, data: memoryview) -> Any:
    if code not in _CODES:
        return Ext(code, bytes(data))
    return Mark(code, *msgspec.msgpack.decode(data, ext_hook=_read_extension))


def _to_json(part: Any) -> Any:
    match part:
        case list() | tuple():
            return [*map(_to_json, part)]
        case dict() if all(type(key) is str and not key.startswith("$") for key in part):
            return {key: _to_json(item) for key, item in part.items()}
        case dict():
            return {"$pairs": [*map(_to_json, part.items())]}
        case None | str() | int():
            return part
        case float() if math.isfinite(part):
            return part
    return _tagged(part)


def _tagged(part: Any) -> dict[str, Any]:
    match part:
        case float():
            return {"$float": repr(part)}
        case datetime():
            return {"$time": part.isoformat()}
        case Mark():
            return {"$mark": _to_json([part.code, part.form, part.detail])}
        case Ext():
            return {"$ext": _to_json([part.code, part.data])}
    if b"\0" not in part and (text := part.decode(errors="replace")).encode() == part:
        return {"$bytes": text}
    return {"$base64": base64.b64encode(part).decode()}


_READERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "$mark": lambda parts: Mark(*parts),
    "$pairs": lambda pairs: {as_key(key): item for key, item in pairs},
    "$bytes": str.encode,
    "$base64": base64.b64decode,
    "$time": datetime.fromisoformat,
    "$float": float,
    "$ext": lambda parts: Ext(*parts),
}


def _from_json(part: Any) -> Any:
    if type(part) is list:
        return [*map(_from_json, part)]
    if type(part) is not dict:
        return part
    if len(part) != 1 or not (name := next(iter(part))).startswith("$"):
        return {key: _from_json(item) for key, item in part.items()}
    if name not in _READERS:
        raise ValueError(f"it has a part of the kind {name!r:.40}, which needs a later release")
    return _READERS[name](_from_json(part[name]))
