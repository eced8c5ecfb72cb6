"""Converts the values of one declared type to bytes and back."""

import logging
from types import UnionType
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

from shard_coordinator.codec.annotations import type_info, without_alias
from shard_coordinator.codec.parts import parts_of
from shard_coordinator.codec.pydantic_dataclasses import is_model
from shard_coordinator.values.constraints import check_constraints
from shard_coordinator.values.conversion import convert, convert_custom
from shard_coordinator.values.dropped_fields import dropped_fields, outline_of, unknown_fields_rule
from shard_coordinator.values.marks import HAS_MARKS, HEADER, KEEPS_FIELDS, Forms, encode_form
from shard_coordinator.values.misfits import MisfitError, path_text
from shard_coordinator.values.plans import Plan
from shard_coordinator.values.reader import Reader
from shard_coordinator.values.subclasses import SEVERAL_TYPES
from shard_coordinator.values.writers import AS_IT_IS

_log: Final = logging.getLogger("shard_coordinator.executor")

VALUE_BYTES_MAX: Final = 16 << 20  # a value delays the other calls of its link
_HEADER: Final = bytes([HEADER])
_LOGGED_FIELDS_MAX: Final = 1000
_UNENCODABLE: Final = (TypeError, ValueError, OverflowError, msgspec.EncodeError)


class ValueCodec:
    """A value arrives equal and with the same classes, or converted without loss to the type."""

    def __init__(self, kind: Any, method: str, *, is_request: bool) -> None:
        """Raises TypeError for a type that no call can carry.

        Only a request may lose no field of a subclass. A response arrives as the declared class.
        """
        self._kind: Final = kind
        self._method: Final = method
        self._name: Final = "request" if is_request else "response"
        try:
            self._info: Final = type_info(kind)
            self._plan: Final = Plan(self._info, is_request=is_request)
            self._decode: Final = msgspec.msgpack.Decoder(kind, dec_hook=convert_custom).decode
        except TypeError as error:
            advice = f"; {SEVERAL_TYPES}" if isinstance(without_alias(kind), UnionType) else ""
            where = f"method {method!r}, in the type of its {self._name}"
            raise TypeError(f"{where}: {error}{advice}") from error
        self._writer: Final = self._plan.writer
        self._plain_kinds: Final = self._writer.plain_kinds
        self._flags: Final = KEEPS_FIELDS * self._plan.has_hooks
        self._prefix: Final = bytes([HEADER, self._flags])
        self._marked_prefix: Final = bytes([HEADER, self._flags | HAS_MARKS])
        self._has_constraints: Final = self._plan.has_constraints
        self._expects_plain: Final = not (self._flags or self._has_constraints)
        self._logged: Final[set[str]] = set()
        self.outline: Final = outline_of(kind)
        """See `dropped_fields`."""

    @property
    def is_empty(self) -> bool:
        """Whether the type is None, or a record without fields."""
        kind: Any = getattr(self._info, "cls", None)
        fields = kind.model_fields if is_model(kind) else getattr(self._info, "fields", None)
        return isinstance(self._info, infos.NoneType) or (fields is not None and not fields)

    def encode(self, value: Any) -> bytes:
        """Raises TypeError or ValueError, which name the part, if the value cannot arrive."""
        form = value
        try:
            if not (type(value) in self._plain_kinds or self._writer is AS_IT_IS):
                form = self._writer.form(value)
            data = encode_form(form)
        except MisfitError as misfit:
            raise TypeError(f"{self._part(misfit.path)} {misfit}") from None
        except RecursionError:
            raise ValueError(f"{self._part([])} contains itself, or is too deep") from None
        except _UNENCODABLE as error:
            raise self._unencodable(value, error) from None
        if len(data) > VALUE_BYTES_MAX:
            raise ValueError(f"a call's value has at most {VALUE_BYTES_MAX} bytes, got {len(data)}")
        if form is not value:
            return self._marked_prefix + data
        return self._prefix + data if self._flags else data

    def _part(self, path: list[Any]) -> str:
        return f"method {self._method!r}: {self._name}{path_text(path)}"

    def _unencodable(self, value: Any, error: Exception) -> Exception:
        """Add the path, which msgspec does not give. Leave out a text that it has rejected."""
        path, part = _failing_part(value, type(error))
        reason = error.reason if isinstance(error, UnicodeError) else error  # type: ignore[attr-defined]
        kind = TypeError if isinstance(error, TypeError) else ValueError
        return kind(f"{self._part(path)} ({type(part).__name__}) cannot be sent: {reason}")

    def decode(self, data: bytes) -> Any:
        """Raises whatever msgspec or the type's own code raises."""
        if self._expects_plain:
            try:  # which costs nothing, unlike a look at the first byte
                return self._decode(data)
            except msgspec.DecodeError:
                if data[:1] != _HEADER:
                    raise
        value = self._decode_flagged(data) if data[:1] == _HEADER else self._decode(data)
        if self._has_constraints:
            check_constraints(value)
        return value

    def _decode_flagged(self, data: bytes) -> Any:
        keeps_fields = bool(data[1] & KEEPS_FIELDS) and self._plan.has_hooks
        if not data[1] & HAS_MARKS:
            value = self._decode(plain := data[2:])
            if not keeps_fields or _encodes_to(value, plain):  # as most hooks change nothing
                return value
        forms = Forms(data)
        if keeps_fields or forms.has_marks or self._plan.has_raw:
            return Reader(keeps_fields=keeps_fields).read(forms.root, self._kind, self._info)
        return convert(forms.root, self._kind)

    def check_fields(self, data: bytes, request: Any) -> None:
        """Log each dropped field once. It is needed only if the sender has another `outline`.

        Raises ValueError if a Pydantic dataclass forbids the field, as others do in `decode`.
        """
        try:
            form = Forms(data).root if self.outline else None
        except msgspec.DecodeError:  # 0.21.0 has sent a record as a dict's key
            return
        for record, path in dropped_fields(form, request):
            field = f"{self._name}{path_text(path)}"[:200]
            if unknown_fields_rule(type(record)) == "forbid":
                raise ValueError(f"{type(record).__name__} forbids the unknown field {field}")
            if field not in self._logged and len(self._logged) < _LOGGED_FIELDS_MAX:
                self._logged.add(field)
                hint = "the caller's type has this field, and this owner's lacks it"
                _log.warning(
                    "call_field_dropped method=%s field=%r hint=%r", self._method, field, hint
                )


def _encodes_to(value: Any, data: bytes) -> bool:
    """An int that was sent for a float has other bytes, but is no change."""
    try:
        own = encode_form(value)
        return own == data or msgspec.msgpack.decode(own) == msgspec.msgpack.decode(data)
    except (*_UNENCODABLE, msgspec.DecodeError, RecursionError):
        return False


def _failing_part(value: Any, failure: type[Exception]) -> tuple[list[Any], Any]:
    """Return the innermost part that fails in this way, and its path."""
    for step, part in (parts_of(value) or {}).items():
        try:
            _probe(part)
        except failure:
            path, found = _failing_part(part, failure)
            return [step, *path], found
        except (*_UNENCODABLE, RecursionError):
            continue
    return [], value


def _skip_model(part: Any) -> None:
    if not is_model(type(part)):
        raise TypeError


_probe: Final = msgspec.msgpack.Encoder(enc_hook=_skip_model).encode
