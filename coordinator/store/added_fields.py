"""Finds and handles the record fields that newer storage formats added (`since_format`)."""

from collections.abc import Iterator
from dataclasses import Field, fields, is_dataclass, replace
from enum import Enum
from functools import cache
from typing import Any, cast, get_args, get_type_hints

from coordinator.core.model.formats import FIRST_FORMAT, format_of, format_of_member
from coordinator.core.model.wakes import Wake


def newest_format(hint: Any) -> int:
    """The newest format that a value of this type can need."""
    if isinstance(hint, type) and is_dataclass(hint):
        return max(_affected(hint).values(), default=FIRST_FORMAT)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return max(map(format_of_member, hint))
    return max(map(newest_format, get_args(hint)), default=FIRST_FORMAT)


def added_parts(value: Any, prefix: str = "") -> Iterator[tuple[int, str]]:
    """The format and path of each added enum value, and each added field that is not default."""
    if isinstance(value, Enum) and format_of_member(value) > FIRST_FORMAT:
        yield format_of_member(value), f"{prefix.rstrip('.')} {value.value!r}"
    if isinstance(value, tuple):
        for item in value:
            yield from added_parts(item, prefix)
    for field in _affected(value.__class__):
        item = getattr(value, field.name)
        if not _is_omitted(field, item):
            if format_of(field) > FIRST_FORMAT:
                yield format_of(field), prefix + field.name
            yield from added_parts(item, f"{prefix}{field.name}.")


def format_needed(value: Any) -> int:
    """The oldest format that can express the fields of this value."""
    return max((number for number, _ in added_parts(value)), default=FIRST_FORMAT)


def without_added_defaults(value: Any) -> Any:
    """The value to encode: without the added fields that have their defaults."""
    if isinstance(value, tuple | list):
        return [without_added_defaults(item) for item in value]
    if isinstance(value, Wake):
        return value.row()
    affected = _affected(value.__class__)
    if not affected:
        return value
    record = {name: getattr(value, name) for name in _names(value.__class__)}
    for field in affected:
        if _is_omitted(field, record[field.name]):
            del record[field.name]
        else:
            record[field.name] = without_added_defaults(record[field.name])
    return record


def limited_to[Record](value: Record, readable: int) -> Record:
    """The record with every field newer than format `readable` reset to its default."""
    record: Any = value
    if type(record) is tuple:
        record = tuple(limited_to(item, readable) for item in record)
    for field in _affected(record.__class__):
        is_newer = format_of(field) > readable
        item = field.default if is_newer else limited_to(getattr(record, field.name), readable)
        record = replace(record, **{field.name: item})
    return cast("Record", record)


def with_added_from[Record](value: Record, source: Record) -> Record:
    """Return the record, with added fields that are still at their default copied from `source`."""
    record: Any = value
    for field in _affected(record.__class__):
        own, other = getattr(record, field.name), getattr(source, field.name)
        item = other if _is_omitted(field, own) else with_added_from(own, other)
        record = replace(record, **{field.name: item})
    return cast("Record", record)


def _is_omitted(field: Field[Any], value: object) -> bool:
    return format_of(field) > FIRST_FORMAT and value == field.default


@cache
def _names(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind))


@cache
def _affected(kind: Any) -> dict[Field[Any], int]:
    """The fields that were added or can contain added ones, with the newest format of each."""
    if not is_dataclass(kind):
        return {}
    hints = get_type_hints(kind)
    newest = {
        field: max(format_of(field), newest_format(hints[field.name])) for field in fields(kind)
    }
    return {field: number for field, number in newest.items() if number > FIRST_FORMAT}
