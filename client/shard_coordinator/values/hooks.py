"""Makes a record whose class has a *hook*, such as `__post_init__`, and undoes what that changes.

A hook may check its record, or compute further attributes, so the reader runs it. But the sender
has run it too, and a second run may make a new ID, or add a prefix again. Each field that it
changes therefore gets the content that was sent. A hook may also choose a field's class, such as a
frozenset for a `Collection` or an enum for a text. It has done so at the sender too, so that stays.
"""

import contextlib
import copy
import functools
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT, UNSET

from shard_coordinator.codec.annotations import type_info
from shard_coordinator.values.conversion import convert
from shard_coordinator.values.descriptions import SCALARS, SEQUENCES
from shard_coordinator.values.part_annotations import annotation_of
from shard_coordinator.values.walks import set_field

_CLASSES_MAX: Final = 1024
_encode_parts: Final = msgspec.msgpack.Encoder(
    enc_hook=lambda part: getattr(part, "__dict__", id(part))
).encode

type Fields = Mapping[str, Any]


@functools.lru_cache(maxsize=_CLASSES_MAX)
def without_hook(kind: Any) -> Any:
    """Return a `Struct` that reads the same forms as the record, and leaves defaults unset."""
    info = type_info(kind)
    fields = [
        (
            field.name,
            annotation_of(field.type),
            msgspec.field(name=field.encode_name, default=NODEFAULT if field.required else UNSET),
        )
        for field in info.fields
    ]
    names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
    options = {name: getattr(info, name) for name in names if hasattr(info, name)}
    return msgspec.defstruct("Fields", fields, kw_only=True, **options)


def make_record(kind: Any, info: Any, fields: Fields, hook: Callable[[Any], object]) -> Any:
    """Do what msgspec does after it has converted the fields. It would refuse a subclass in one."""
    if issubclass(kind, msgspec.Struct):
        return kind(**fields)
    try:
        record = object.__new__(kind)
    except TypeError:  # an abstract class, or an exception
        return convert(fields, info.cls)
    if hasattr(kind, "__attrs_pre_init__"):
        record.__attrs_pre_init__()
    for field in info.fields:
        part = fields.get(field.name, field.default)
        if part is NODEFAULT:
            part = UNSET if field.default_factory is NODEFAULT else field.default_factory()
        set_field(record, field.name, part)
    for attribute in getattr(kind, "__attrs_attrs__", ()):
        if attribute.validator is not None:
            attribute.validator(record, attribute, getattr(record, attribute.name))
    hook(record)
    return record


def keeping_fields(fields: Fields, make: Callable[[], Any], reread: Callable[[str], Any]) -> Any:
    """Return the record of `make`. `reread` gives a field that a hook has changed in place."""
    before = {name: _snapshot(part) for name, part in fields.items()}
    record = make()
    for name, part in fields.items():
        made = getattr(record, name, None)
        if (made is not part or type(part) not in SCALARS) and _snapshot(made) != before[name]:
            sent = part if _snapshot(part) == before[name] else reread(name)
            set_field(record, name, _with_content(made, sent))
    return record


def _with_content(made: Any, sent: Any) -> Any:
    """Return the content of `sent`, in the containers that the hook has chosen."""
    if _snapshot(made) == _snapshot(sent) or (type(made) is int and made == sent):
        return made
    if isinstance(made, dict) and type(sent) is dict:
        entries = {key: _with_content(made.get(key), part) for key, part in sent.items()}
        restored = copy.copy(made)
        restored.clear()
        restored.update(entries)
        return restored
    if type(made) not in SEQUENCES or type(sent) not in SEQUENCES:
        return sent
    items = list(sent)
    if isinstance(made, set | frozenset):  # whose order differs between processes
        if Counter(map(_snapshot, made)) == Counter(map(_snapshot, items)):
            return made
    elif len(made) == len(items):
        items = list(map(_with_content, made, items))
    with contextlib.suppress(TypeError):  # an item has no hash
        if len(restored := type(made)(items)) == len(items):
            return restored
    return sent


def _snapshot(part: Any) -> object:
    try:
        return _encode_parts(part)
    except TypeError, ValueError, OverflowError, RecursionError:
        return object()  # which equals no other snapshot
