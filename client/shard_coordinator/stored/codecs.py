"""The ways to turn a value into a snapshot and back."""

import base64
import functools
import inspect
import logging
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from shard_coordinator.stored import json_values

_log: Final = logging.getLogger("client.stored")

_WARNINGS_MAX: Final = 20
_BYTES_TAG: Final = "$base64"
_MASKED_SECRET: Final = b'"**********"'  # what Pydantic writes for a `SecretStr`

Converter = Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class Codec:
    """An unchanged value gives the same snapshot."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    is_checked: bool = False
    """Whether a snapshot must be decoded before it is written, to prove that it can be loaded."""


def pickles(encode: Converter | None = None, decode: Converter | None = None) -> Codec:
    """Snapshots that never leave the process."""
    dump, load = encode or _same, decode or _same
    return Codec(
        lambda value: pickle.dumps(dump(value), pickle.HIGHEST_PROTOCOL),
        lambda snapshot: load(pickle.loads(snapshot)),  # noqa: S301 - our own
    )


def for_table(
    default: object, kind: Any, encode: Converter | None, decode: Converter | None
) -> tuple[Codec, Callable[[], Any]]:
    """Return the codec for the options of a `SqlStore`, and the function that makes a default."""
    if kind is not None and (encode or decode):
        raise TypeError("SqlStore takes either `type`, or `encode` and `decode`")
    if kind is not None:
        return _typed_with_default(kind, default)
    if encode is not None and decode is None:
        raise TypeError("`encode` needs a `decode` that reverses it")
    codec = _converted_json(encode, decode) if decode else _plain_json()
    if callable(default):
        return codec, default
    if encode is None:
        json_values.encode(default, _refuse_default)
    return codec, functools.partial(codec.decode, codec.encode(default))


def _refuse_default(path: json_values.Path, what: str) -> None:
    field = json_values.path_text(path)
    raise TypeError(f"`default` is not JSON serializable: {field} is {what}; pass `type` too")


def _typed_with_default(kind: Any, default: Any) -> tuple[Codec, Callable[[], Any]]:
    codec = _typed_json(kind)
    if default is dict:  # none was given
        default = kind
    is_made = callable(default)
    try:
        snapshot = codec.encode(default() if is_made else default)
        codec.decode(snapshot)
    except (TypeError, ValueError) as error:
        raise TypeError(f"pass a `default` that is a valid {kind!r}: {error}") from error
    return codec, lambda: codec.decode(codec.encode(default()) if is_made else snapshot)


def _plain_json() -> Codec:
    """JSON of any value that has a JSON form. It warns of parts that come back as another type."""
    warned: set[tuple[object, ...]] = set()

    def warn(path: json_values.Path, what: str) -> None:
        field = (what, *(step if isinstance(step, str) else None for step in path))
        if field not in warned and len(warned) < _WARNINGS_MAX:
            warned.add(field)
            _log.warning(
                "value_saved_in_json_form field=%s found=%r hint=%r",
                json_values.path_text(path),
                what,
                "it will be loaded as plain JSON; pass `type=` to SqlStore to keep its type",
            )

    return Codec(lambda value: json_values.encode(value, warn), json_values.decode)


def _typed_json(kind: Any) -> Codec:
    """JSON that is loaded as an instance of `kind`."""
    try:
        msgspec.inspect.type_info(kind)
    except (TypeError, NameError) as error:
        raise TypeError(f"`type` cannot be loaded from JSON: {error}") from error

    def encode(value: Any) -> bytes:
        text = json_values.encode(json_values.to_builtins(value))
        if _MASKED_SECRET in text and decode(text) != value:
            raise TypeError("Pydantic hides the text of a secret field; give it a field_serializer")
        return text

    def decode(text: bytes) -> Any:
        return msgspec.convert(json_values.decode(text), kind, str_keys=True, dec_hook=_load_other)

    return Codec(encode, decode, is_checked=True)


def _converted_json(encode: Converter | None, decode: Converter | None) -> Codec:
    """JSON of what the user's `encode` returns. Bytes are stored in Base64."""
    dump, load, plain = encode or _same, decode or _same, _plain_json()

    def to_text(value: Any) -> bytes:
        data = dump(value)
        if isinstance(data, bytes | bytearray | memoryview):
            data = {_BYTES_TAG: base64.b64encode(data).decode()}
        return plain.encode(data)

    def from_text(text: bytes) -> Any:
        data = plain.decode(text)
        if isinstance(data, dict) and data.keys() == {_BYTES_TAG}:
            data = base64.b64decode(data[_BYTES_TAG])
        return load(data)

    return Codec(to_text, from_text, is_checked=True)


def _load_other(kind: Any, data: Any) -> Any:
    validate = getattr(kind, "model_validate_json", None)  # Pydantic
    if validate is None:
        raise TypeError(f"a {kind.__name__} cannot be loaded from JSON; use `encode` and `decode`")
    # Fields are saved by name, which a model with aliases accepts only on request.
    if _accepts_names(validate):
        return validate(json_values.encode(data), by_name=True)
    return validate(json_values.encode(data))


@functools.cache
def _accepts_names(validate: Callable[..., Any]) -> bool:
    return "by_name" in inspect.signature(validate).parameters  # since Pydantic 2.11


def _same(value: Any) -> Any:
    return value
