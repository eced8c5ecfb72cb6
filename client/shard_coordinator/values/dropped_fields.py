"""Finds the fields of a request that its owner's type lacks, as in a rolling deploy.

The search decodes the request again, which would double the cost of each call. So a caller sends
the *outline* of its type, a checksum of the names of all its fields. It sends no field that its own
type lacks, and an owner with the same outline therefore has nothing to look for.
"""

import zlib
from collections.abc import Iterator
from typing import Any

from shard_coordinator.codec.annotations import classes_in
from shard_coordinator.codec.parts import (
    FieldName,
    attributes_of,
    declared_steps,
    parts_of,
    without_root_model,
)
from shard_coordinator.values.descriptions import SCALARS
from shard_coordinator.values.marks import Mark


def outline_of(kind: Any) -> int:
    """Return 0 for a type without records, which drops nothing."""
    records = [
        (sorted(map(str, _declared(one))), unknown_fields_rule(one))
        for one in classes_in(kind, set())
        if attributes_of(one) is not None or hasattr(one, "__required_keys__")
    ]
    return (zlib.crc32(repr(records).encode()) or 1) if records else 0


def _declared(kind: Any) -> Any:
    if hasattr(kind, "__required_keys__"):
        return kind.__required_keys__ | kind.__optional_keys__
    return declared_steps(kind)


def unknown_fields_rule(kind: Any) -> str | None:
    """Return Pydantic's `extra` for this class."""
    config = getattr(kind, "__pydantic_config__", None) or getattr(kind, "model_config", None)
    return config.get("extra") if isinstance(config, dict) else None


def dropped_fields(form: Any, value: Any) -> Iterator[tuple[Any, list[Any]]]:
    """Yield the record and the path of each field of a form that the decoded value lacks.

    The path has only fields. Positions and keys are data, and would make each item a new field.
    """
    while type(form) is Mark:
        form = form.plain_form()
    value = without_root_model(value)
    if not isinstance(form, dict | list) or (parts := parts_of(value)) is None:
        return
    if isinstance(value, dict) and isinstance(form, dict) and len(form) == len(value):
        yield from _in_items(form.keys(), value.keys())  # which may have been converted
        yield from _in_items(form.values(), value.values())
    elif isinstance(value, set | frozenset):
        if len(set(map(type, value))) == 1:  # without an order, any item stands for the others
            yield from _in_items(form, [next(iter(value))] * len(form))
    elif attributes_of(value.__class__) is None and not isinstance(value, dict):
        yield from _in_items(form, value)
    else:
        declared = declared_steps(value.__class__)
        for step, part in form.items() if isinstance(form, dict) else enumerate(form):
            name = FieldName(step) if isinstance(step, str) else step
            if step not in parts:
                if step not in declared:
                    yield value, [name]
            elif type(part) not in SCALARS:
                for record, path in dropped_fields(part, parts[step]):
                    yield record, [name, *path]


def _in_items(forms: Any, items: Any) -> Iterator[tuple[Any, list[Any]]]:
    if not SCALARS.issuperset(map(type, forms)):
        for form, item in zip(forms, items, strict=False):
            yield from dropped_fields(form, item)
