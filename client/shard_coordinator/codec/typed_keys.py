"""The codecs of one key of a store that has a `type`. They avoid the repetition of a check."""

import abc
import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec

from shard_coordinator.codec import json_values
from shard_coordinator.codec.annotations import may_contain_itself
from shard_coordinator.codec.codecs import LARGE_BYTES, Codec, UserCodec
from shard_coordinator.codec.contents import digest_of
from shard_coordinator.codec.differences import MASK, differences, is_comparable
from shard_coordinator.codec.partial_loads import PartialLoader
from shard_coordinator.codec.parts import Plan
from shard_coordinator.codec.unknown_fields import Field, UnknownFields

_NO_SNAPSHOTS: Final = (b"", b"")


class TypedCodec(UserCodec):
    """What a key needs of its store's codec."""

    has_serializers: bool
    """Whether user code may give other bytes for the same value."""
    prefix = b""
    """The white space with which each snapshot begins."""

    @property
    @abc.abstractmethod
    def plan(self) -> Plan:
        """Which lists and dicts can be loaded piece by piece."""

    @abc.abstractmethod
    def decode_new(self, snapshot: bytes) -> Any:
        """Like `decode`, but faster and stricter, because the text is known to be no older row."""


class TypedKey(Codec):
    """Adds what is known about one key to the store's codec."""

    def __init__(self, typed: TypedCodec) -> None:
        self._typed: Final = typed
        self._loader: Final = PartialLoader()
        self._last = _NO_SNAPSHOTS  # the arguments of `remember`
        self._repeatable: int | None = None  # the hash of the last snapshot known to be so
        self._compared: tuple[int, bytes] | None = None
        """The hash of the snapshot and the digest of the value at the last `check_unchanged`."""
        self._encoded: tuple[int, bytes | None] | None = None
        """The same at the last `encode` that gave new bytes, if the type has serializers."""
        self._has_varying_part = False
        """Whether a part that loads as plain JSON, as in a field of type `Any`, is encrypted."""

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        bare = self._typed.encode(value)
        if self._typed.has_serializers:
            self._review_repeatable(value, bare)
        return self._snapshot(value, bare)

    def _review_repeatable(self, value: Any, bare: bytes) -> None:
        """Forget that a snapshot was repeatable, unless a change of the value explains new bytes.

        A serializer that adds the time repeats its output only for a while. If each new output
        counted as a change, an unused key would be written for ever, and never leave memory.
        """
        before = self._encoded
        if before is None or before[0] != hash(bare):
            digest = digest_of(value, len(bare))
            self._encoded = (hash(bare), digest)
            if before is None or digest in (None, before[1]):
                self._repeatable = None

    def _snapshot(self, value: Any, bare: bytes) -> bytes:  # noqa: ARG002 - for the subclass
        return self._last[1] if bare == self._last[0] else bare

    def remember(self, bare: bytes, snapshot: bytes) -> bytes:
        """Return the snapshot, and use it for as long as the value is encoded as `bare`."""
        self._last = (bare, snapshot)
        return snapshot

    def decode(self, snapshot: bytes) -> Any:
        """See `Codec`."""
        return self._typed.decode(snapshot)

    def _load(self, value: Any, snapshot: bytes) -> Any:
        """Like `decode`, but only for a comparison: the result shares parts with the value."""
        return self._loader.load(value, snapshot, self._typed.plan, self._typed.decode_new)

    def is_same_value(self, snapshot: bytes, previous: bytes) -> bool:
        """See `Codec`."""
        if not self._typed.has_serializers or hash(previous) == self._repeatable:
            return False
        return self._typed.is_same_value(snapshot, previous)

    def is_repeatable(self, snapshot: bytes) -> bool:
        """See `Codec`."""
        if self._has_varying_part:
            return False
        if not self._typed.has_serializers or hash(snapshot) == self._repeatable:
            return True
        if is_repeatable := self._typed.is_repeatable(snapshot):
            self._repeatable = hash(snapshot)
        return is_repeatable

    def check(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`."""
        loaded = self._load(value, snapshot)
        self._has_varying_part = (
            self._typed.check_loaded(value, snapshot, loaded)
            and (again := self._typed.encode(value)) != snapshot
            and again != self._typed.encode(value)
        )
        if snapshot != self._last[1]:
            self._last = _NO_SNAPSHOTS  # the row is about to be replaced
        if self._typed.has_serializers:  # the next change would need three loads to learn this
            with contextlib.suppress(Exception):  # the user's serializers
                if self._typed.encode(loaded) == snapshot:
                    self._repeatable = hash(snapshot)

    def check_unchanged(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`."""
        if len(snapshot) >= LARGE_BYTES and (digest := digest_of(value, len(snapshot))):
            if self._compared == (hash(snapshot), digest):
                return
            self._compared = (hash(snapshot), digest)
        with contextlib.suppress(Exception):  # user code; `check` raises it before any write
            if is_comparable(value):
                self._typed.warn_of_differences(value, self._load(value, snapshot))


class KeyWithUnknownFields(TypedKey):
    """Adds the key's unknown fields to its snapshots."""

    def __init__(self, typed: TypedCodec, unknown: UnknownFields) -> None:
        super().__init__(typed)
        self._unknown: Final = unknown
        self._checked = b""  # the last snapshot, if it has just loaded as the value

    def encode(self, value: Any) -> bytes:
        """See `Codec`."""
        self._checked = b""
        return super().encode(value)

    def checkpoint(self) -> Callable[[], None]:
        """See `Codec`. A snapshot drops the unknown fields of the records that it lacks."""
        last, restore_fields = self._last, self._unknown.checkpoint()

        def restore() -> None:
            self._last = last
            restore_fields()

        return restore

    def _snapshot(self, value: Any, bare: bytes) -> bytes:
        if bare != self._last[0]:
            return self.remember(bare, self._add_fields(value, bare))
        self._unknown.pass_to_copies(value, bare)
        return self._last[1]

    def _add_fields(self, value: Any, bare: bytes) -> bytes:
        """Add each field that has no effect on a load.

        A field that does is known after all, as the former name that a validator reads.
        If it stayed in the row, its old content would replace the present one at the next load.
        """
        with_all = self._with_fields(value, bare, None)
        with contextlib.suppress(Exception):  # the user's validators and `==`
            loaded = self._load(value, with_all)
            if loaded == value and self._typed.encode(loaded) == bare:
                self._checked, self._repeatable = with_all, hash(with_all)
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
        fields = self._unknown.of_root(value)
        # The search for each record is needed only if one of them may become the whole value.
        if fields and only is None and not may_contain_itself(value.__class__):
            with contextlib.suppress(ValueError):  # not an object, or with a NaN
                members = json_values.raw_members(bare)
                for name, content in fields.items():
                    members.setdefault(name, msgspec.Raw(json_values.encode(content)))
                return self._typed.prefix + msgspec.json.encode(members)
        data = json_values.decode(bare)
        self._unknown.add_to(value, data, only)
        return self._typed.prefix + json_values.encode(data)

    def _has_effect(self, snapshot: bytes, bare: bytes, expected: tuple[Any, Any]) -> bool:
        paths = _differing_paths(expected, self._loaded_form(snapshot))
        if paths:  # a field that is encrypted, for example, differs between any two loads
            paths -= _differing_paths(expected, self._loaded_form(bare))
        return bool(paths)

    def _loaded_form(self, snapshot: bytes) -> tuple[Any, Any]:
        """Return the loaded value, and also its JSON form, because its `==` may ignore fields."""
        value = self.decode(snapshot)
        return value, json_values.to_builtins(value)

    def check(self, value: Any, snapshot: bytes) -> None:
        """See `Codec`."""
        if snapshot is not self._checked or MASK in snapshot:
            super().check(value, snapshot)


def _differing_paths(first: Any, second: Any) -> set[tuple[Any, ...]]:
    return {tuple(path) for path, _ in differences(first, second, [])}
