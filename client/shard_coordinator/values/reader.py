"""Converts a form with marks to its declared type. msgspec makes each record, from the inside out.

msgspec runs a record's `__post_init__`, which may check it, or compute further attributes. But the
sender has run it too, and a second run may make a new ID, or add a prefix again. With
`KEEPS_FIELDS`, each field that it changes therefore gets the value that was sent.
"""

import functools
import typing
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

from shard_coordinator.codec.annotations import substituted
from shard_coordinator.codec.parts import saved_fields
from shard_coordinator.codec.pydantic_dataclasses import is_pydantic_class
from shard_coordinator.codec.typed_loads import part_types
from shard_coordinator.values.descriptions import SCALARS
from shard_coordinator.values.marks import Code, Mark, as_key, encode_plain, without_marks
from shard_coordinator.values.model_notes import with_notes
from shard_coordinator.values.models import read_model, validate
from shard_coordinator.values.records import class_of
from shard_coordinator.values.subclasses import Subclass, as_subclass, find_subclass, hook_of
from shard_coordinator.values.walks import replace_parts, set_field

_CLASSES_MAX: Final = 1024
_BINARY: Final = (bytes, bytearray, memoryview)  # or else msgspec would take a text for Base64
_RECORDS: Final = (infos.DataclassType, infos.StructType)
_encode_parts: Final = msgspec.msgpack.Encoder(
    enc_hook=lambda part: getattr(part, "__dict__", id(part))
).encode


def convert_custom(kind: Any, form: Any) -> Any:
    """Convert to `object`, or to a class of Pydantic for which the sender's type has another."""
    return form if isinstance(form, kind) else validate(kind, form)


def convert(form: Any, kind: Any) -> Any:
    """Convert a form without marks."""
    return msgspec.convert(form, kind, builtin_types=_BINARY, dec_hook=convert_custom)


class Reader:
    """Reads one value."""

    def __init__(self, *, keeps_fields: bool) -> None:
        self._keeps_fields: Final = keeps_fields
        self._subclassed: Final[dict[int, tuple[Any, Any]]] = {}
        """msgspec takes no instance of a subclass. It gets one of the base, whose `id` is here."""

    def read(self, form: Any, kind: Any, info: Any) -> Any:
        """Raises whatever msgspec or the type's own code raises."""
        value = convert(self._prepare(info, form), kind)
        if not self._subclassed:
            return value
        return replace_parts(value, lambda part: self._subclassed.get(id(part), (0, part))[1])

    def _prepare(self, info: Any, form: Any) -> Any:
        """Return a copy of the form, with an instance for each record and model."""
        info = _member_for(info, form)
        if isinstance(info, infos.RawType):
            return msgspec.Raw(encode_plain(form))
        if type(form) in SCALARS:
            return form
        if type(form) is Mark:
            return self._prepare_marked(info, form)
        if type(form) not in (dict, list) or isinstance(info, infos.AnyType | infos.CustomType):
            return without_marks(form)
        if isinstance(info, _RECORDS):
            return self._record(info, form, keeps_fields=self._keeps_fields)
        return self._prepare_parts(info, form)

    def _prepare_marked(self, info: Any, mark: Mark) -> Any:
        kind = class_of(info)
        if mark.code == Code.MODEL:
            if is_pydantic_class(kind):
                return read_model(info.cls, mark)
            return with_notes(self._prepare(info, mark.plain_form()), mark.detail[0])
        if mark.code == Code.KEY or not isinstance(info, _RECORDS):
            return self._prepare(info, mark.form)
        if mark.code == Code.INPUT:
            if is_pydantic_class(kind):
                return validate(info.cls, without_marks(mark.form))
            return self._record(info, mark.form, keeps_fields=False)
        record = self._record(info, mark.form, keeps_fields=self._keeps_fields)
        if (subclass := find_subclass(kind, Subclass(*mark.detail))) is not kind:
            self._subclassed[id(record)] = record, as_subclass(record, subclass)
        return record

    def _prepare_parts(self, info: Any, form: Any) -> Any:
        ready = form.copy()
        for step, part_info in part_types(info, form):
            ready[step] = self._prepare(part_info, form[step])
        if hasattr(info, "key_type") and not SCALARS.issuperset(map(type, form)):
            return {as_key(self._prepare(info.key_type, key)): ready[key] for key in form}
        return ready

    def _record(self, info: Any, form: Any, *, keeps_fields: bool) -> Any:
        ready, kind = self._prepare_parts(info, form), class_of(info)
        sent = dict(part_types(info, form)) if keeps_fields and hook_of(kind) else {}
        before = {step: _snapshot(ready[step]) for step in sent}
        try:
            record = convert(ready, info.cls)
        except msgspec.ValidationError as error:
            raise ValueError(f"in a {kind.__name__}: {error}") from error
        for name, step, _ in saved_fields(kind) if sent else ():
            if step in sent and _snapshot(getattr(record, name, None)) != before[step]:
                is_intact = _snapshot(ready[step]) == before[step]
                part = ready[step] if is_intact else self._prepare(sent[step], form[step])
                set_field(record, name, convert(part, _annotations_of(info.cls)[name]))
        return record


def _snapshot(part: Any) -> object:
    """A hook may turn a declared text into an enum, as at the sender. That is no change here."""
    try:
        return _encode_parts(part)
    except TypeError, ValueError, OverflowError, RecursionError:
        return object()  # which equals no other snapshot


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _annotations_of(kind: Any) -> dict[str, Any]:
    record = typing.get_origin(kind) or kind
    variables = getattr(record, "__parameters__", ())
    arguments = dict(zip(variables, typing.get_args(kind), strict=False))
    hints = typing.get_type_hints(record)
    return {name: substituted(hint, arguments) for name, hint in hints.items()}


def _member_for(info: Any, form: Any) -> Any:
    """Return the member of a union that msgspec will take the form for, or else the type."""
    while isinstance(info, infos.Metadata):
        info = info.type
    if not isinstance(info, infos.UnionType) or type(form) in SCALARS:
        return info
    members = [_member_for(one, None) for one in info.types]
    while type(form) is Mark:
        if form.code == Code.MODEL and (
            models := [one for one in members if is_pydantic_class(class_of(one))]
        ):
            return models[0]
        form = form.plain_form()
    return next((one for one in members if has_shape(one, form)), info)


def has_shape(info: Any, data: Any) -> bool:
    """Whether a dict or a sequence is meant for this member of a union."""
    tag = getattr(info, "tag", None)
    is_array = getattr(info, "array_like", False) or isinstance(
        info, infos.CollectionType | infos.TupleType | infos.NamedTupleType
    )
    if is_array:
        is_sequence = isinstance(data, list | tuple | set | frozenset)
        return is_sequence and (tag is None or list(data)[:1] == [tag])
    has_keys = hasattr(info, "fields") or hasattr(info, "key_type")
    is_dict = isinstance(data, typing.Mapping)
    return has_keys and is_dict and (tag is None or data.get(info.tag_field, tag) == tag)
