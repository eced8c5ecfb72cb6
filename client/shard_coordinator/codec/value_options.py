"""Reads the options of a `SqlStore` that concern values: `default`, `type`, `encode`, `decode`."""

import copy
import functools
from collections.abc import Callable
from typing import Any

from shard_coordinator.codec import json_values
from shard_coordinator.codec.annotations import without_alias
from shard_coordinator.codec.codecs import (
    Codec,
    Converted,
    Converter,
    JsonOrBytes,
    PlainJson,
)
from shard_coordinator.codec.typed_json import TypedJson


def codec_and_default(
    default: object,
    kind: Any,
    encode: Converter | None,
    decode: Converter | None,
    *,
    keep_unknown: bool = True,
) -> tuple[Codec, Callable[[], Any]]:
    """Return the codec, and the function that makes the value of a key without a row."""
    if kind is not None and (encode or decode):
        raise TypeError("SqlStore takes either `type`, or `encode` and `decode`")
    if kind is not None:
        typed = TypedJson(kind, keep_unknown=keep_unknown)
        if default is dict:  # none was given
            default = without_alias(kind)
        return _typed(typed, kind, default)
    if encode is not None and decode is None:
        raise TypeError("`encode` needs a `decode` that reverses it")
    codec = Converted(JsonOrBytes(), encode, decode) if decode else PlainJson()
    if callable(default):
        return codec, default
    if encode is None:
        json_values.encode(default, _refuse_default)
    return codec, _copier(codec, default)


def _typed(codec: Codec, kind: Any, default: Any) -> tuple[Codec, Callable[[], Any]]:
    try:
        codec.decode(codec.encode(default() if callable(default) else default))
    except (TypeError, ValueError) as error:
        raise TypeError(f"pass a `default` that is a valid {kind!r}: {error}") from error

    def make_default() -> Any:
        copy_default = _copier(codec, default())
        return copy_default()

    return codec, make_default if callable(default) else _copier(codec, default)


def _copier(codec: Codec, default: Any) -> Callable[[], Any]:
    """Return a function that gives the default as it would be after a save and a load."""
    snapshot = codec.encode(default)
    # A default may be given in its JSON form, from which the loaded value is meant to differ.
    if type(codec.decode(snapshot)) is type(default):
        try:
            codec.check(default, snapshot)
        except ValueError:  # the load would give a mask; the key can be read, but not saved
            return functools.partial(copy.deepcopy, default)
    return functools.partial(codec.decode, snapshot)


def _refuse_default(path: json_values.Path, what: str, _part: Any) -> None:
    field = json_values.path_text(path)
    raise TypeError(f"`default` is not JSON serializable: {field} is {what}; pass `type` too")
