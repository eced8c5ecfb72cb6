"""The ways to turn a value into a snapshot and back."""

import base64
import functools
import inspect
import logging
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from shard_coordinator.stored import json_values
from shard_coordinator.stored.differences import differences

_log: Final = logging.getLogger("client.stored")

_WARNINGS_MAX: Final = 20
_BYTES_TAG: Final = "$base64"

Converter = Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class Codec:
    """An unchanged value gives the same snapshot."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    check: Callable[[Any, bytes], object] | None = None
    """Gets a value and its snapshot before that is written. Raises if it could not be loaded."""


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


def _warner(event: str, hint: str) -> json_values.OnConversion:
    """Return a function that logs one warning for each field."""
    warned: set[tuple[object, ...]] = set()

    def warn(path: json_values.Path, what: str) -> None:
        field = (what, *(step if isinstance(step, str) else None for step in path))
        if field not in warned and len(warned) < _WARNINGS_MAX:
            warned.add(field)
            text = json_values.path_text(path)
            _log.warning("%s field=%s found=%r hint=%r", event, text, what, hint)

    return warn


def _plain_json() -> Codec:
    """JSON of any value that has a JSON form. It warns of parts that come back as another type."""
    hint = "it will be loaded as plain JSON; pass `type=` to SqlStore to keep its type"
    warn = _warner("value_saved_in_json_form", hint)
    return Codec(lambda value: json_values.encode(value, warn), json_values.decode)


def _typed_json(kind: Any) -> Codec:
    """JSON that is loaded as an instance of `kind`. It warns of parts that do not come back."""
    try:
        msgspec.inspect.type_info(kind)
    except (TypeError, NameError) as error:
        raise TypeError(f"`type` cannot be loaded from JSON: {error}") from error
    hint = "it will be missing or different after a load; declare its exact type, without `exclude`"
    warn, decode = _warner("value_not_fully_saved", hint), _decoder(kind)

    def check(value: Any, text: bytes) -> None:
        for path, part in differences(value, decode(text), []):
            if hasattr(part, "get_secret_value"):
                field = json_values.path_text(path)
                raise TypeError(f"{field}: Pydantic hides a secret's text; add a field_serializer")
            warn(path, f"a {type(part).__name__}")

    return Codec(lambda value: json_values.encode(json_values.to_builtins(value)), decode, check)


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    pydantic: Any = sys.modules.get("pydantic")
    if pydantic is not None and pydantic.dataclasses.is_pydantic_dataclass(kind):
        validate: Callable[..., Any] = pydantic.TypeAdapter(kind).validate_json
        return functools.partial(validate, by_name=True) if _accepts_names(validate) else validate
    return lambda text: msgspec.convert(
        json_values.decode(text), kind, str_keys=True, dec_hook=_load_other
    )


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

    return Codec(to_text, from_text, lambda _value, text: from_text(text))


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
