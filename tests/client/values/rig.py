"""Sends a value through a codec, and compares values by their classes too."""

import dataclasses
from collections import deque
from datetime import datetime, time

import attrs
import msgspec
import pydantic

from shard_coordinator.values.codec import ValueCodec


def carry(kind, value, *, reader=None, is_request=True):
    """Return what a reader with the type `reader`, or else with the same one, gets."""
    sender = ValueCodec(kind, "m", is_request=is_request)
    receiver = ValueCodec(reader or kind, "m", is_request=is_request)
    data = sender.encode(value)
    arrived = receiver.decode(data)
    if is_request and receiver.outline != sender.outline:
        receiver.check_fields(data, arrived)
    return arrived


def exactly(value, class_of=type):
    """Return what differs between two values unless they are equal, with the same classes."""

    def each(parts):
        return [exactly(part, class_of) for part in parts]

    if isinstance(value, datetime | time):
        content = value.isoformat(), repr(value.tzinfo), value.fold
    elif isinstance(value, dict):
        content = each(value), each(value.values())
    elif isinstance(value, set | frozenset):
        content = sorted(each(value), key=repr)
    elif isinstance(value, list | tuple | deque):
        content = each(value)
    elif isinstance(value, msgspec.Struct):
        content = each(msgspec.structs.astuple(value))
    elif attrs.has(type(value)):
        content = each(attrs.astuple(value, recurse=False))
    elif dataclasses.is_dataclass(value):
        content = each(getattr(value, field.name) for field in dataclasses.fields(value))
    elif isinstance(value, pydantic.BaseModel):
        content = each(sorted(dict(value).items())), sorted(value.model_fields_set)
    else:
        content = bytes(value) if isinstance(value, msgspec.Raw) else repr(value)
    return class_of(value), content
