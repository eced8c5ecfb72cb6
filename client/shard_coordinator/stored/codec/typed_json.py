"""The codec of a `SqlStore` that has a `type`."""

import contextlib
import functools
import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from shard_coordinator.stored.codec import json_values
from shard_coordinator.stored.codec.codecs import Codec, UserCodec
from shard_coordinator.stored.codec.differences import MASK, differences
from shard_coordinator.stored.codec.field_warnings import FieldWarnings
from shard_coordinator.stored.codec.unknown_fields import Field, UnknownFields, has_more


class TypedJson(UserCodec):
    """JSON that is loaded as an instance of `kind`."""

    def __init__(self, kind: Any, *, keep_unknown: bool = True) -> None:
        super().__init__("declare its exact type, without `exclude`")
        try:
            msgspec.inspect.type_info(kind)
        except (TypeError, NameError) as error:
            raise TypeError(f"`type` cannot be loaded from JSON: {error}") from error
        self._decode: Final = _decoder(kind)
        classes = set(_classes_in(kind, set()))
        self._has_serializers: Final = any(map(_has_serializer, classes))
        self._losses: Final = FieldWarnings(
            "unknown_fields_dropped",
            "their record was removed, or replaced by another; to keep them, change it in place",
        )
        self._kept: Final = FieldWarnings(
            "unknown_fields_kept",
            "the type lacks this field, which stays in its rows; `keep_unknown=False` erases it",
        )
        self._keeps_unknown: Final = keep_unknown
        self._typed_dicts: Final = [one for one in classes if hasattr(one, "__required_keys__")]

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        return json_values.encode(json_values.to_builtins(value))

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return self._decode(snapshot)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:
        """See `Codec`. Only a Pydantic serializer can give other bytes for the same value."""
        return self._has_serializers and super().is_same_value(snapshot, previous)

    def is_repeatable(self, snapshot: bytes) -> bool:
        """See `Codec`."""
        return not self._has_serializers or super().is_repeatable(snapshot)

    def _load_identically(self, snapshot: bytes, previous: bytes) -> bool:
        # Most changes show in this comparison, which is much cheaper than the exact one.
        if any(differences(self.decode(snapshot), self.decode(previous), [])):
            return False
        return super()._load_identically(snapshot, previous)

    def for_key(self, value: Any, text: bytes | None) -> tuple[Codec, bytes]:
        """Give the key a codec of its own if its row has fields that the type lacks."""
        bare = self.encode(value)
        if text is None or text == bare or not self._keeps_unknown:
            return self, bare
        row = json_values.decode(text)
        unknown = UnknownFields(value, row, self._typed_dicts, self._losses.warn)
        is_up_to_date = json_values.encode(row) == bare  # apart from its unknown fields
        if not is_up_to_date:
            data = json_values.decode(bare)
            if not has_more(json_values.decode(text), data):  # a serializer may add fields
                return self, bare
            unknown.warn_of_unmatched(data)
        if not unknown.fields:
            return self, bare
        for kind, name in unknown.fields:
            self._kept.warn([], f"{kind.__name__}.{name}")
        codec = _WithUnknownFields(self, unknown)
        return codec, codec.remember(bare, text) if is_up_to_date else codec.encode(value)


class _WithUnknownFields(Codec):
    """Adds one key's unknown fields to its snapshots."""

    def __init__(self, typed: TypedJson, unknown: UnknownFields) -> None:
        self._typed: Final = typed
        self._unknown: Final = unknown
        self._last = (b"", b"")  # the last snapshot, without the fields and with them
        self._checked = b""  # the last snapshot, if it has just loaded as the value

    def encode(self, value: Any) -> bytes:
        bare, self._checked = self._typed.encode(value), b""
        if bare == self._last[0]:
            return self._last[1]
        return self.remember(bare, self._add_fields(value, bare))

    def remember(self, bare: bytes, snapshot: bytes) -> bytes:
        """Return the snapshot, and use it for as long as the value is encoded as `bare`."""
        self._last = (bare, snapshot)
        return snapshot

    def _add_fields(self, value: Any, bare: bytes) -> bytes:
        """Add each field that has no effect on a load.

        A field that does is known after all, as the former name that a validator reads.
        If it stayed in the row, its old content would replace the present one at the next load.
        """
        with_all = self._with_fields(value, bare, None)
        with contextlib.suppress(Exception):  # the user's validators and `==`
            loaded = self.decode(with_all)
            if loaded == value and self._typed.encode(loaded) == bare:
                self._checked = with_all
                return with_all
        try:
            expected = self._loaded_form(bare)
        except Exception:  # noqa: BLE001 - the key can still be read, and `check` refuses a write
            return with_all

        def is_harmless(snapshot: bytes) -> bool:
            with contextlib.suppress(Exception):  # the user's validators
                return not self._has_effect(snapshot, bare, expected)
            return False

        if is_harmless(with_all):
            return with_all
        kept: set[Field] = set()
        for field in self._unknown.fields:
            if is_harmless(self._with_fields(value, bare, {*kept, field})):
                kept.add(field)
        return self._with_fields(value, bare, kept)

    def _with_fields(self, value: Any, bare: bytes, only: set[Field] | None) -> bytes:
        data = json_values.decode(bare)
        self._unknown.add_to(value, data, only)
        return json_values.encode(data)

    def _has_effect(self, snapshot: bytes, bare: bytes, expected: tuple[Any, Any]) -> bool:
        paths = _differing_paths(expected, self._loaded_form(snapshot))
        if paths:  # a field that is encrypted, for example, differs between any two loads
            paths -= _differing_paths(expected, self._loaded_form(bare))
        return bool(paths)

    def _loaded_form(self, snapshot: bytes) -> tuple[Any, Any]:
        """Return the loaded value, and also its JSON form, because its `==` may ignore fields."""
        value = self.decode(snapshot)
        return value, json_values.to_builtins(value)

    def decode(self, snapshot: bytes) -> Any:
        return self._typed.decode(snapshot)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:
        return self._typed.is_same_value(snapshot, previous)

    def is_repeatable(self, snapshot: bytes) -> bool:
        return self._typed.is_repeatable(snapshot)

    def check(self, value: Any, snapshot: bytes) -> None:
        if snapshot is not self._checked or MASK in snapshot:
            self._typed.check(value, snapshot)

    def check_unchanged(self, value: Any, snapshot: bytes) -> None:
        self._typed.check_unchanged(value, snapshot)


def _differing_paths(first: Any, second: Any) -> set[tuple[Any, ...]]:
    return {tuple(path) for path, _ in differences(first, second, [])}


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    pydantic: Any = sys.modules.get("pydantic")
    if pydantic is not None and pydantic.dataclasses.is_pydantic_dataclass(kind):
        validate: Callable[..., Any] = pydantic.TypeAdapter(kind).validate_json
        return functools.partial(validate, by_name=True) if _accepts_names(validate) else validate
    return lambda text: msgspec.convert(
        json_values.decode(text), kind, str_keys=True, dec_hook=_load_other
    )


def _classes_in(kind: Any, seen: set[type]) -> Iterator[type]:
    """Yield each class that the annotation refers to, directly or through fields."""
    nested = list(typing.get_args(kind))
    kind = typing.get_origin(kind) or kind
    if isinstance(kind, type) and kind not in seen:
        seen.add(kind)
        yield kind
        if hasattr(kind, "model_fields"):
            nested += [field.annotation for field in kind.model_fields.values()]
        else:
            with contextlib.suppress(NameError, TypeError):  # a class that we do not convert
                nested += typing.get_type_hints(kind).values()
    for annotation in nested:
        yield from _classes_in(annotation, seen)


def _has_serializer(kind: type) -> bool:
    """Whether this is a Pydantic model that may call a function to serialise one of its parts."""
    if not getattr(kind, "__pydantic_complete__", True):  # its schema is not built yet
        return True
    unseen, seen = [getattr(kind, "__pydantic_core_schema__", None)], set()
    while unseen:
        schema = unseen.pop()
        if id(schema) in seen:
            continue
        seen.add(id(schema))
        if isinstance(schema, Mapping):
            if "serialization" in schema:
                return True
            unseen += schema.values()
        elif isinstance(schema, list | tuple):
            unseen += schema
    return False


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
