"""The codec of a `SqlStore` that has a `type`."""

import contextlib
import functools
import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from shard_coordinator.stored import json_values
from shard_coordinator.stored.codecs import Codec, UserCodec
from shard_coordinator.stored.differences import differences
from shard_coordinator.stored.field_warnings import FieldWarnings
from shard_coordinator.stored.unknown_fields import Field, Finder, UnknownFields


class TypedJson(UserCodec):
    """JSON that is loaded as an instance of `kind`."""

    def __init__(self, kind: Any) -> None:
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
            "their record was removed, or replaced by a copy; to keep them, change it in place",
        )
        self._inheritances: Final = FieldWarnings(
            "unknown_fields_inherited",
            "they passed to a new record in the same place; if it is no copy, check the row",
        )
        typed_dicts = [one for one in classes if hasattr(one, "__required_keys__")]
        self._finder: Final = Finder(typed_dicts, self._losses.warn)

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
        snapshot = self.encode(value)
        if text is None or text == snapshot:
            return self, snapshot
        tree = self._finder.find(value, json_values.decode(text), json_values.decode(snapshot), [])
        if not tree.fields():
            return self, snapshot
        unknown = UnknownFields(tree, self._losses.warn, self._inheritances.warn)
        codec = _WithUnknownFields(self, unknown)
        return codec, codec.encode(value)


class _WithUnknownFields(Codec):
    """Adds one key's unknown fields to its snapshots."""

    def __init__(self, typed: TypedJson, unknown: UnknownFields) -> None:
        self._typed: Final = typed
        self._unknown: Final = unknown
        self._last = (b"", b"")  # the last snapshot, without the fields and with them

    def encode(self, value: Any) -> bytes:
        bare = self._typed.encode(value)
        if bare != self._last[0]:
            self._last = (bare, self._add_fields(value, bare))
        return self._last[1]

    def _add_fields(self, value: Any, bare: bytes) -> bytes:
        """Add each field that has no effect on a load.

        A field that does is known after all, as the former name that a validator reads.
        If it stayed in the row, its old content would replace the present one at the next load.
        """
        tree, data = self._unknown.follow(value), json_values.decode(bare)
        try:
            expected = self._loaded_form(bare)
        except Exception:  # noqa: BLE001 - the key can still be read, and `check` refuses a write
            return json_values.encode(tree.add_to(data, set(tree.fields())))

        def try_fields(fields: list[Field]) -> bytes | None:
            snapshot = json_values.encode(tree.add_to(data, set(fields)))
            with contextlib.suppress(Exception):  # the user's validators
                if not self._has_effect(snapshot, bare, expected):
                    return snapshot
            return None

        if (with_all := try_fields(tree.fields())) is not None:
            return with_all
        kept: list[Field] = []
        for field in tree.fields():
            if try_fields([*kept, field]) is not None:
                kept.append(field)
        return try_fields(kept) or bare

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
