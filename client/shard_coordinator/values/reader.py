"""Converts a form with marks to its declared type. It makes each record, from the inside out."""

import contextlib
import functools
import typing
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

from shard_coordinator.codec.annotations import type_info
from shard_coordinator.codec.pydantic_dataclasses import is_pydantic_class
from shard_coordinator.codec.typed_loads import part_types
from shard_coordinator.values.conversion import convert
from shard_coordinator.values.descriptions import SCALARS
from shard_coordinator.values.hooks import keeping_fields, make_record, without_hook
from shard_coordinator.values.marks import Code, Mark, as_key, encode_plain, without_marks
from shard_coordinator.values.model_notes import with_notes
from shard_coordinator.values.models import read_model, validate
from shard_coordinator.values.part_annotations import annotation_of
from shard_coordinator.values.records import class_of
from shard_coordinator.values.subclasses import Subclass, as_subclass, find_subclass, hook_of
from shard_coordinator.values.walks import replace_parts, set_field

_CLASSES_MAX: Final = 1024
_RECORDS: Final = (infos.DataclassType, infos.StructType)


class Reader:
    """Reads one value."""

    def __init__(self, *, keeps_fields: bool) -> None:
        self._keeps_fields: Final = keeps_fields
        self._subclassed: Final[dict[int, tuple[Any, Any]]] = {}
        """msgspec takes no instance of a subclass. It gets one of the base, whose `id` is here."""

    def read(self, form: Any, kind: Any, info: Any) -> Any:
        """Raises whatever msgspec or the type's own code raises."""
        return self._with_subclasses(convert(self._prepare(info, form), kind))

    def _with_subclasses(self, value: Any) -> Any:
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
        sent = Subclass(*mark.detail)
        if (subclass := find_subclass(kind, sent)) is not kind:
            self._subclassed[id(record)] = record, self._as(subclass, sent, record, info, mark.form)
        return record

    def _as(self, subclass: Any, sent: Subclass, record: Any, info: Any, form: Any) -> Any:
        """Return a copy of the record in the subclass, whose own hook has run on it."""
        narrowed = _narrowed_fields(subclass, info.cls)

        def narrow(name: str, part: Any) -> Any:
            with contextlib.suppress(msgspec.ValidationError):
                part = convert(part, narrowed[name]) if name in narrowed else part
            return self._with_subclasses(part)

        def reread(name: str) -> Any:
            return narrow(name, self._reread(info, form, name))

        def run_hook() -> Any:
            # It has accepted the sender's arguments, but may need an `InitVar`, or reject its own
            # result. That matters only if it computes an attribute.
            with contextlib.suppress(*() if sent.has_attributes else (Exception,)):
                hook(copy)
            return copy

        copy = as_subclass(record, subclass)
        fields = {one.name: narrow(one.name, getattr(record, one.name)) for one in info.fields}
        for name, part in fields.items():
            set_field(copy, name, part)
        # An inherited hook may compute an attribute with a method that the subclass overrides.
        hook = hook_of(subclass)
        if hook is None or (hook is hook_of(type(record)) and not sent.has_attributes):
            return copy
        try:
            return keeping_fields(fields, run_hook, reread)
        except Exception:
            if not sent.may_arrive_as_base:
                raise
        return self._with_subclasses(self._record(info, form, keeps_fields=self._keeps_fields))

    def _prepare_parts(self, info: Any, form: Any) -> Any:
        ready = form.copy()
        for step, part_info in part_types(info, form):
            ready[step] = self._prepare(part_info, form[step])
        if hasattr(info, "key_type") and not SCALARS.issuperset(map(type, form)):
            keys = [as_key(self._prepare(info.key_type, key)) for key in form]
            if len(set(convert(keys, list[annotation_of(info.key_type)]))) < len(keys):  # type: ignore[misc]
                raise ValueError("two keys of a dict would become one")
            return dict(zip(keys, ready.values(), strict=True))
        return ready

    def _record(self, info: Any, form: Any, *, keeps_fields: bool) -> Any:
        count, kind = len(self._subclassed), class_of(info)
        ready, hook = self._prepare_parts(info, form), hook_of(kind)
        try:
            converted = convert(ready, info.cls if hook is None else without_hook(info.cls))
        except msgspec.ValidationError as error:
            raise ValueError(f"in a {kind.__name__}: {error}") from error
        if hook is None:
            return converted
        if len(self._subclassed) > count:
            converted = self._with_subclasses(converted)
        parts = msgspec.structs.asdict(converted)
        fields = {name: part for name, part in parts.items() if part is not msgspec.UNSET}
        make = functools.partial(make_record, kind, info, fields, hook)
        if not keeps_fields:
            return make()
        return keeping_fields(
            fields, make, lambda name: self._with_subclasses(self._reread(info, form, name))
        )

    def _reread(self, info: Any, form: Any, name: str) -> Any:
        """Convert one field of a record again."""
        index, field = next(one for one in enumerate(info.fields) if one[1].name == name)
        if type(form) is list:
            form = dict(enumerate(form[info.tag is not None :]))
        if (step := index if getattr(info, "array_like", False) else field.encode_name) in form:
            return convert(self._prepare(field.type, form[step]), annotation_of(field.type))
        return field.default_factory() if callable(field.default_factory) else field.default


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _narrowed_fields(subclass: Any, base: Any) -> dict[str, Any]:
    """Return the annotation of each field that the subclass declares with another type."""
    declared = {field.name: annotation_of(field.type) for field in type_info(base).fields}
    try:
        own = {field.name: annotation_of(field.type) for field in type_info(subclass).fields}
    except NameError, TypeError:  # msgspec need not support a subclass
        return {}
    return {name: one for name, one in own.items() if one != declared[name]}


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
