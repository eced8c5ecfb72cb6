"""The ways to turn a value into a snapshot and back. `typed_json.py` has the one for `type=`."""

import abc
import base64
import contextlib
import enum
import logging
import pickle
import uuid
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator.codec import json_values
from shard_coordinator.codec.differences import (
    MASK,
    differences,
    is_comparable,
    require_true_row,
)
from shard_coordinator.codec.field_warnings import FieldWarnings
from shard_coordinator.codec.fingerprints import fingerprint
from shard_coordinator.codec.parts import SEQUENCES, parts_of
from shard_coordinator.codec.stand_ins import with_stand_ins

_log: Final = logging.getLogger("shard_coordinator.stored")

_BYTES_TAG: Final = "$base64"
LARGE_BYTES: Final = 8 << 10
"""A smaller snapshot is always checked by a whole load."""
# orjson converts these without telling us, so only a load finds them. That costs five times as
# much as a snapshot. A large value is therefore checked at its first write, and then rarely.
_CONVERTED_BY_ORJSON: Final = (tuple, uuid.UUID, enum.Enum)
_LARGE_WRITES_PER_CHECK: Final = 64
_FEW_CONVERSIONS: Final = 64  # with more, one load of the value is faster than one of each

Converter = Callable[[Any], Any]


class Codec(abc.ABC):
    """Converts the values of a store, or of one of its keys."""

    @abc.abstractmethod
    def encode(self, value: Any) -> bytes:
        """Return a snapshot of the value."""

    @abc.abstractmethod
    def decode(self, snapshot: bytes) -> Any:
        """Return a new value."""

    def for_key(self, value: Any, text: bytes | None) -> tuple[Codec, bytes]:  # noqa: ARG002 - for subclasses
        """Return the codec and the first snapshot of a key. `text` is its row, if it has one."""
        return self, self.encode(value)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:  # noqa: ARG002 - for subclasses
        """Whether two different snapshots hold the same value, as they do if they are encrypted."""
        return False

    def is_repeatable(self, snapshot: bytes) -> bool:  # noqa: ARG002 - for subclasses
        """Whether the snapshot's value gives the same bytes again. In doubt, it does."""
        return True

    def check(self, value: Any, snapshot: bytes) -> None:  # noqa: B027 - a pickle needs none
        """Before a save: warn of parts that will not come back, and raise if the row is wrong."""

    def check_unchanged(self, value: Any, snapshot: bytes) -> None:  # noqa: B027 - likewise
        """After a use that left the snapshot as it was: warn of changes that this leaves out."""

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that makes the codec forget the snapshots that it takes from now on."""
        return lambda: None


class UserCodec(Codec):
    """Runs user code, which may leave parts out, or give other bytes each time."""

    def __init__(self, remedy: str) -> None:
        hint = f"it will be missing or different after a load; {remedy}"
        self._warnings: Final = FieldWarnings("value_not_fully_saved", hint)
        self._has_tested_output = False

    def check(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`. It also raises if the snapshot cannot be loaded."""
        self.check_loaded(value, snapshot, self.decode(snapshot))

    def check_loaded(self, value: Any, snapshot: bytes, loaded: Any) -> bool:
        """Do the part of `check` that follows the load. Return whether the load differs."""
        has_differences = self.warn_of_differences(value, loaded)
        if has_differences or MASK in snapshot:  # the value's own `==` may ignore its secrets
            require_true_row(value, loaded, [])
        return has_differences

    def check_unchanged(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`."""
        with contextlib.suppress(Exception):  # user code; `check` raises it before any write
            if is_comparable(value):
                self.warn_of_differences(value, self.decode(snapshot))

    def warn_of_differences(self, value: Any, loaded: Any) -> bool:
        """Name each part that the load has changed, and return whether there is one."""
        found = list(differences(value, loaded, []))
        for path, part in found:
            self._warnings.warn(path, f"a {type(part).__name__}")
        return bool(found)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:
        """Compare what the snapshots load as. In doubt, the value has changed."""
        try:
            if not self._load_identically(snapshot, previous):
                self._warn_if_always_changed(previous)
                return False
            # `pickle` may leave out what `encode` saves, so a repeatable output has the last word.
            return not self.is_repeatable(previous)
        except Exception:  # noqa: BLE001 - user code; `check` reports what matters
            return False

    def is_repeatable(self, snapshot: bytes) -> bool:
        """See `Codec`."""
        try:
            return self.for_key(self.decode(snapshot), snapshot)[1] == snapshot
        except Exception:  # noqa: BLE001 - as above
            return True

    def _load_identically(self, snapshot: bytes, previous: bytes) -> bool:
        loaded = fingerprint(self.decode(snapshot))
        return loaded is not None and loaded == fingerprint(self.decode(previous))

    def _warn_if_always_changed(self, snapshot: bytes) -> None:
        if self._has_tested_output:
            return
        self._has_tested_output = True
        value = self.decode(snapshot)
        first, second = self.encode(value), self.encode(value)
        if first != second and fingerprint(value) is None:
            hint = (
                "its encoding differs each time and `pickle` cannot compare it, so idle keys are"
                " written too; register the type with copyreg.pickle"
            )
            _log.warning("value_always_changed type=%s hint=%r", type(value).__name__, hint)


class Pickles(Codec):
    """Snapshots that never leave the process."""

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return pickle.loads(snapshot)  # noqa: S301 - our own


class PlainJson(Codec):
    """JSON of any value that has a JSON form. It warns of parts that come back as another type."""

    def __init__(self, warnings: FieldWarnings | None = None) -> None:
        hint = "it will be loaded as plain JSON; pass `type=` to SqlStore to keep its type"
        self._warnings: Final = warnings or FieldWarnings("value_saved_in_json_form", hint)
        self._has_converted = False
        self._nested_count = 0
        """The most converted parts of any snapshot that may have had a dict or a secret."""
        self._writes = 0
        self._is_repeatable = True  # a record in the value may have a serializer that encrypts

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        count_before, self._nested_count = self._nested_count, 0
        try:
            return json_values.encode(value, self._on_conversion)
        finally:
            self._nested_count = max(self._nested_count, count_before)

    def _on_conversion(self, path: json_values.Path, what: str, part: Any) -> None:
        self._has_converted = True
        if self._nested_count <= _FEW_CONVERSIONS and not _is_flat(part):
            self._nested_count += 1
        self._warnings.warn(path, what)

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return json_values.decode(snapshot)

    def for_key(self, value: Any, text: bytes | None) -> tuple[Codec, bytes]:  # noqa: ARG002 - JSON keeps all of it
        """Give each key its own count of writes."""
        codec = PlainJson(self._warnings)
        return codec, codec.encode(value)

    def is_repeatable(self, snapshot: bytes) -> bool:  # noqa: ARG002 - the last check has decided
        """See `Codec`."""
        return self._is_repeatable

    def check(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`."""
        again = snapshot
        if self._nested_count > _FEW_CONVERSIONS or (self._has_converted and MASK in snapshot):
            require_true_row(value, self.decode(snapshot), [])
            if with_stand_ins(value) is not value:
                again = json_values.encode(value)
        elif self._nested_count:  # `encode` has seen the keys of the dicts outside these parts
            again = json_values.encode(value, _require_true_form)
        self._is_repeatable = again == snapshot or again == json_values.encode(value)
        if len(snapshot) < LARGE_BYTES or self._writes % _LARGE_WRITES_PER_CHECK == 0:
            for path, part in differences(value, self.decode(snapshot), []):
                if isinstance(part, _CONVERTED_BY_ORJSON):
                    self._warnings.warn(path, f"a {type(part).__name__}")
        self._writes += 1


def _is_flat(part: Any) -> bool:
    """Whether the part can have no dict and no secret in it."""
    if isinstance(part, SEQUENCES):
        return json_values.JSON_SCALARS.issuperset(map(type, part))
    return parts_of(part) is None


def _require_true_form(path: json_values.Path, _what: str, part: Any) -> None:
    require_true_row(part, json_values.decode(json_values.encode(part)), path)


class JsonOrBytes(PlainJson):
    """For what a user's `encode` returns. Bytes are stored in Base64."""

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        if isinstance(value, bytes | bytearray | memoryview):
            value = {_BYTES_TAG: base64.b64encode(value).decode()}
        return super().encode(value)

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        data = super().decode(snapshot)
        if isinstance(data, dict) and data.keys() == {_BYTES_TAG}:
            return base64.b64decode(data[_BYTES_TAG])
        return data


class Converted(UserCodec):
    """The user's `encode` and `decode`, around a codec for the data that they exchange."""

    def __init__(self, inner: Codec, encode: Converter | None, decode: Converter) -> None:
        super().__init__("let `decode` give back all that `encode` gets")
        self._inner: Final = inner
        self._encode: Final = encode
        self._decode: Final = decode

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        return self._inner.encode(value if self._encode is None else self._encode(value))

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return self._decode(self._inner.decode(snapshot))
