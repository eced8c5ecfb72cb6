"""The codec of a `SqlStore` that has a `type`."""

import functools
from typing import Any, Final

from shard_coordinator.codec import (
    json_values,
    pydantic_dataclasses,
    pydantic_dumps,
    typed_loads,
)
from shard_coordinator.codec.annotations import classes_in, without_alias
from shard_coordinator.codec.codecs import Codec
from shard_coordinator.codec.differences import differences
from shard_coordinator.codec.field_warnings import FieldWarnings
from shard_coordinator.codec.outlines import levels_of
from shard_coordinator.codec.parts import Plan
from shard_coordinator.codec.plans import plan_for
from shard_coordinator.codec.pydantic_schemas import has_serializer
from shard_coordinator.codec.stand_ins import with_stand_ins
from shard_coordinator.codec.typed_keys import KeyWithUnknownFields, TypedCodec, TypedKey
from shard_coordinator.codec.unknown_fields import UnknownFields, has_more


class TypedJson(TypedCodec):
    """JSON that is loaded as an instance of `kind`."""

    def __init__(self, kind: Any, *, keep_unknown: bool = True) -> None:
        super().__init__("declare its exact type, without `exclude`")
        self._kind: Final = without_alias(kind)
        self._decode: Final = typed_loads.decoder(kind)
        self._is_pydantic_dataclass: Final = typed_loads.is_pydantic_dataclass(kind)
        self._levels: Final = levels_of(self._kind)
        self._can_msgspec_encode = True  # until a value has a part that msgspec does not know
        classes = set(classes_in(kind, set()))
        self.has_serializers = any(map(has_serializer, classes))
        is_pydantic = self._is_pydantic_dataclass or hasattr(self._kind, "model_fields")
        if not is_pydantic and any(map(pydantic_dataclasses.custom_fields, classes)):
            self.prefix = typed_loads.NEW_ROW_PREFIX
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
        return None if self._is_pydantic_dataclass else plan_for(self._kind)

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        return self.prefix + self._encode(value)

    def _encode(self, value: Any) -> bytes:
        if self._is_pydantic_dataclass and isinstance(value, self._kind):
            ready = with_stand_ins(value, in_pydantic=True)
            return json_values.encode(pydantic_dumps.dump(ready, convert=json_values.to_builtins))
        if self._can_msgspec_encode:
            try:
                return json_values.encode_typed(value, self._levels)
            except TypeError:
                self._can_msgspec_encode = False
        if json_values.has_stock_method(type(value), "model_dump"):  # it gives plain JSON
            return json_values.encode(json_values.dump_model(with_stand_ins(value)))
        return json_values.encode(json_values.to_builtins(value, self._levels))

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return self._decode(snapshot)

    def decode_new(self, snapshot: bytes) -> Any:
        """See `TypedCodec`."""
        return self._decode(typed_loads.NEW_ROW_PREFIX + snapshot)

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
        """Give the key a codec of its own, which keeps the row's fields that the type lacks.

        `value` was loaded from the row's `text`. The key is written when it no longer encodes to
        the returned snapshot, so a row that merely looks different must not count as a change.
        """
        encoded = self.encode(value)  # has only the fields that the type declares
        codec = TypedKey(self)
        if text is None or text == encoded:
            return codec, encoded
        row, unknown = json_values.decode(text), None
        if self._keeps_unknown:
            # This takes the unknown fields out of `row`.
            unknown = UnknownFields(value, row, self._typed_dicts, self._losses.warn)
        # If so, the text differs only by those fields, or by its spaces and escapes.
        has_same_known_fields = self.prefix + json_values.encode(row) == encoded
        if unknown is not None and not has_same_known_fields:
            known = json_values.decode(encoded)
            if not has_more(json_values.decode(text), known):  # a serializer may add fields
                return codec, encoded
            unknown.warn_of_unmatched(known)
        if unknown is not None and unknown.fields:
            for kind, name in unknown.fields:
                self._kept.warn([], f"{kind.__name__}.{name}")
            codec = KeyWithUnknownFields(self, unknown)
            if not has_same_known_fields:
                return codec, codec.encode(value)
        if has_same_known_fields:  # the row's own text stands for the value until that changes
            return codec, codec.remember(encoded, text)
        return codec, encoded
