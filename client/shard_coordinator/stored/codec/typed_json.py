"""The codec of a `SqlStore` that has a `type`."""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

import msgspec

from shard_coordinator.stored.codec import json_values
from shard_coordinator.stored.codec.annotations import classes_in
from shard_coordinator.stored.codec.codecs import Codec
from shard_coordinator.stored.codec.differences import differences
from shard_coordinator.stored.codec.field_warnings import FieldWarnings
from shard_coordinator.stored.codec.parts import Plan
from shard_coordinator.stored.codec.plans import plan_for
from shard_coordinator.stored.codec.pydantic_schemas import has_serializer
from shard_coordinator.stored.codec.typed_keys import KeyWithUnknownFields, TypedCodec, TypedKey
from shard_coordinator.stored.codec.unknown_fields import UnknownFields, has_more


class TypedJson(TypedCodec):
    """JSON that is loaded as an instance of `kind`."""

    def __init__(self, kind: Any, *, keep_unknown: bool = True) -> None:
        super().__init__("declare its exact type, without `exclude`")
        try:
            msgspec.inspect.type_info(kind)
        except (TypeError, NameError) as error:
            raise TypeError(f"`type` cannot be loaded from JSON: {error}") from error
        self._kind: Final = kind
        self._decode: Final = _decoder(kind)
        classes = set(classes_in(kind, set()))
        self.has_serializers = any(map(has_serializer, classes))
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

    @functools.cached_property
    def plan(self) -> Plan:
        """See `TypedCodec`. Pydantic may not build its schema before the first load."""
        return plan_for(self._kind)

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        if json_values.has_stock_method(type(value), "model_dump"):  # it gives plain JSON
            return json_values.encode(json_values.dump_model(value))
        return json_values.encode(json_values.to_builtins(value))

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return self._decode(snapshot)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:
        """See `Codec`. Only a Pydantic serializer can give other bytes for the same value."""
        return self.has_serializers and super().is_same_value(snapshot, previous)

    def is_repeatable(self, snapshot: bytes) -> bool:
        """See `Codec`."""
        return not self.has_serializers or super().is_repeatable(snapshot)

    def _load_identically(self, snapshot: bytes, previous: bytes) -> bool:
        # Most changes show in this comparison, which is much cheaper than the exact one.
        if any(differences(self.decode(snapshot), self.decode(previous), [])):
            return False
        return super()._load_identically(snapshot, previous)

    def for_key(self, value: Any, text: bytes | None) -> tuple[Codec, bytes]:
        """Give the key a codec of its own, which keeps the row's fields that the type lacks."""
        bare, codec = self.encode(value), TypedKey(self)
        if text is None or text == bare:
            return codec, bare
        row, unknown = json_values.decode(text), None
        if self._keeps_unknown:
            unknown = UnknownFields(value, row, self._typed_dicts, self._losses.warn)
        is_up_to_date = json_values.encode(row) == bare  # apart from unknown fields and spelling
        if unknown is not None and not is_up_to_date:
            data = json_values.decode(bare)
            if not has_more(json_values.decode(text), data):  # a serializer may add fields
                return codec, bare
            unknown.warn_of_unmatched(data)
        if unknown is not None and unknown.fields:
            for kind, name in unknown.fields:
                self._kept.warn([], f"{kind.__name__}.{name}")
            codec = KeyWithUnknownFields(self, unknown)
            if not is_up_to_date:
                return codec, codec.encode(value)
        return codec, codec.remember(bare, text) if is_up_to_date else bare


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    pydantic: Any = sys.modules.get("pydantic")
    if pydantic is not None and pydantic.dataclasses.is_pydantic_dataclass(kind):
        validate: Callable[..., Any] = pydantic.TypeAdapter(kind).validate_json
        return functools.partial(validate, by_name=True) if _accepts_names(validate) else validate
    if json_values.has_stock_method(kind, "model_validate_json"):  # it reads the text itself
        return functools.partial(msgspec.convert, type=kind, dec_hook=_load_model)
    return lambda text: msgspec.convert(
        json_values.decode(text), kind, str_keys=True, dec_hook=_load_other
    )


def _load_other(kind: Any, data: Any) -> Any:
    if not hasattr(kind, "model_validate_json"):  # Pydantic
        raise TypeError(f"a {kind.__name__} cannot be loaded from JSON; use `encode` and `decode`")
    return _load_model(kind, json_values.encode(data))


def _load_model(kind: Any, text: bytes) -> Any:
    # Fields are saved by name, which a model with aliases accepts only on request.
    if _accepts_names(kind.model_validate_json):
        return kind.model_validate_json(text, by_name=True)
    return kind.model_validate_json(text)


@functools.cache
def _accepts_names(validate: Callable[..., Any]) -> bool:
    return "by_name" in inspect.signature(validate).parameters  # since Pydantic 2.11
