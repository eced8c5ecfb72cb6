"""Finds each record and container of a value, with its place and its *form* in a JSON document.

A value may have thousands of records. Those of one class and place, such as the items of a list,
are therefore handled together as a `Column`, mostly by loops that run in C.
"""

import contextlib
import functools
import operator
from collections.abc import Iterator, Mapping
from itertools import chain, compress, repeat
from typing import Any, Final, NamedTuple

from shard_coordinator.codec import json_values
from shard_coordinator.codec.item_pairs import pair_with_json
from shard_coordinator.codec.json_values import JSON_CONTAINERS, JSON_SCALARS
from shard_coordinator.codec.parts import (
    MISSING,
    SEQUENCES,
    find_step,
    is_container,
    parts_of,
    saved_fields,
    without_root_model,
)

_flatten: Final = chain.from_iterable


class Column(NamedTuple):
    """Parts of a value. Each list has one item for each part."""

    parts: list[Any]
    forms: list[Any]  # `MISSING` if the document has none
    parents: list[Any]  # None for the whole value
    steps: list[Any]  # from the parent


class Layout:
    """The structure of a value at one moment. It keeps the parts alive, so their `id`s last."""

    def __init__(self, value: Any, document: Any, *, has_aliases: bool = False) -> None:
        """A stored row may name fields by their aliases, but a snapshot never does."""
        self.root: Final = without_root_model(value)
        self.columns: Final[list[Column]] = []
        """In each, the parts have one class, and the forms are all dicts or all lists."""
        self.unmatched: Final[list[tuple[Any, list[Any]]]] = []
        """Containers whose keys or items a validator has changed, with the forms left over."""
        self._has_aliases: Final = has_aliases
        unseen = [Column([self.root], [document], [None], [None])]
        while unseen:
            for column in _nested_by_class(unseen.pop()):
                if _may_have_records(column):
                    self.columns.append(column)
                    unseen += self._children(column)

    def release_document(self) -> None:
        """Free the memory of the forms."""
        self.unmatched.clear()
        for column in self.columns:
            column.forms.clear()

    def is_current(self, value: Any) -> bool:
        """Whether each part is still in its place in the value. In doubt, it is not."""
        return without_root_model(value) is self.root and all(map(_is_in_place, self.columns[1:]))

    def ids(self) -> Iterator[int]:
        """Yield the `id` of each record and container."""
        return map(id, _flatten(column.parts for column in self.columns))

    @functools.cached_property
    def places(self) -> dict[int, tuple[Any, Any, Any]]:
        """Each part with its parent and its step, by its `id`."""
        places = (zip(one.parts, one.parents, one.steps, strict=True) for one in self.columns)
        return dict(zip(self.ids(), _flatten(places), strict=True))

    @functools.cached_property
    def children(self) -> dict[int, dict[Any, Any]]:
        """The records and containers in each parent, by its `id` and their steps."""
        children: dict[int, dict[Any, Any]] = {}
        for column in self.columns:
            for part, parent, step in zip(column.parts, column.parents, column.steps, strict=True):
                children.setdefault(id(parent), {})[step] = part
        return children

    def path(self, part: Any) -> json_values.Path:
        """Return the steps from the value to a part."""
        steps: dict[int, Any] = {}
        while part is not self.root and id(part) not in steps:  # a serializer may allow a cycle
            _, parent, steps[id(part)] = self.places[id(part)]
            part = parent
        return list(reversed(steps.values()))

    def _children(self, column: Column) -> list[Column]:
        if isinstance(column.parts[0], SEQUENCES):
            items = _items_by_position(column)
            if items is not None and self._have_same_scalars(items):
                return [items]
        elif isinstance(column.parts[0], Mapping):
            entries = _entries(column, column.parts)
            if MISSING not in entries.forms:
                return [entries]
        else:
            return self._fields(column)
        return [self._match(*pair) for pair in zip(column.parts, column.forms, strict=True)]

    def _fields(self, column: Column) -> list[Column]:
        records, forms = column.parts, forms_by_step(column)
        fields = []
        for attribute, step, aliases in saved_fields(records[0].__class__):
            key = str(step) if isinstance(step, str) else step  # a subclass is slower to look up
            field_forms = list(map(dict.get, forms, repeat(key), repeat(MISSING)))
            if self._has_aliases:
                for alias in reversed(aliases):
                    field_forms = list(map(dict.get, forms, repeat(alias), field_forms))
            parts = list(map(getattr, records, repeat(attribute), repeat(None)))
            fields.append(Column(parts, field_forms, records, [step] * len(records)))
        if getattr(records[0], "model_extra", None) is not None:  # Pydantic's `extra="allow"`
            fields.append(_entries(column, [record.model_extra for record in records]))
        return fields

    def _have_same_scalars(self, items: Column) -> bool:
        """Whether each item fits the form at its position. A validator can change the order."""
        columns: list[Column | None] = [items]
        for column in _nested_by_class(items):
            if isinstance(column.parts[0], SEQUENCES):
                columns.append(_items_by_position(column))
            elif isinstance(column.parts[0], Mapping):
                columns.append(_entries(column, column.parts))
            else:
                columns += self._fields(column)
        return all(column is not None and _scalars_fit(column) for column in columns)

    def _match(self, container: Any, form: Any) -> Column:
        """Search the form for each part of one container. This is much slower."""
        parts, forms = _nested_parts(container), _nested_parts(form)
        if isinstance(container, SEQUENCES):
            form_steps = pair_with_json(parts, forms)
        else:
            form_steps = {step: find_step(step, forms) for step in parts}
        found = [forms.pop(form_steps.get(step), MISSING) for step in parts]
        if MISSING in found:
            self.unmatched.append((container, list(forms.values())))
        return Column(list(parts.values()), found, [container] * len(parts), list(parts))


def forms_by_step(column: Column) -> list[dict[Any, Any]]:
    """Return the forms as dicts. A `Struct` can be saved as an array."""
    if isinstance(column.forms[0], dict):
        return column.forms
    return list(map(dict, map(enumerate, column.forms)))


def _is_in_place(column: Column) -> bool:
    parents, steps = column.parents, column.steps
    found: Iterator[Any]
    if isinstance(parents[0], dict):
        found = map(dict.get, parents, steps)
    elif isinstance(parents[0], list | tuple):
        found = map(operator.getitem, parents, steps)
    elif is_container(parents[0]):
        return False
    else:
        attributes = {one.step: one.attribute for one in saved_fields(parents[0].__class__)}
        names: Iterator[Any] = map(attributes.get, steps, steps)
        found = map(getattr, parents, names, repeat(None))
    with contextlib.suppress(IndexError):
        return all(map(operator.is_, found, column.parts))
    return False


def _nested_by_class(column: Column) -> Iterator[Column]:
    """Split the column, and leave out the parts that are no records or containers in JSON."""
    form_kinds = set(map(type, column.forms))
    if form_kinds.isdisjoint(JSON_CONTAINERS):
        return
    groups = [column]
    if len(form_kinds) > 1 or len(set(map(type, column.parts))) > 1:
        kinds = list(zip(map(type, column.parts), map(type, column.forms), strict=True))
        nested = [kind for kind in dict.fromkeys(kinds) if kind[1] in JSON_CONTAINERS]
        groups = [_select(column, list(map(kind.__eq__, kinds))) for kind in nested]
    for group in groups:
        first = group.parts[0]
        if without_root_model(first) is not first:
            yield from _nested_by_class(group._replace(parts=[one.root for one in group.parts]))
        elif parts_of(first) is not None:
            yield group


def _may_have_records(column: Column) -> bool:
    if isinstance(column.parts[0], SEQUENCES):
        return not JSON_SCALARS.issuperset(map(type, _flatten(column.parts)))
    return True


def _select(column: Column, is_selected: list[bool]) -> Column:
    return Column(*(list(compress(items, is_selected)) for items in column))


def _items_by_position(column: Column) -> Column | None:
    """Return None unless each sequence's form is a list of its length."""
    sequences = list(map(tuple, column.parts))  # copies, because a thread may change them
    sizes = list(map(len, sequences))
    if isinstance(column.forms[0], dict) or sizes != list(map(len, column.forms)):
        return None
    return Column(
        parts=list(_flatten(sequences)),
        forms=list(_flatten(column.forms)),
        parents=list(_flatten(map(repeat, column.parts, sizes))),
        steps=list(_flatten(map(range, sizes))),
    )


def _entries(column: Column, mappings: list[Any]) -> Column:
    copies = list(map(dict, mappings))
    sizes, keys = list(map(len, copies)), list(_flatten(copies))
    parent_forms = _flatten(map(repeat, forms_by_step(column), sizes))
    return Column(
        parts=list(_flatten(map(dict.values, copies))),
        forms=list(map(dict.get, parent_forms, map(str, keys), repeat(MISSING))),
        parents=list(_flatten(map(repeat, column.parts, sizes))),
        steps=keys,
    )


def _scalars_fit(column: Column) -> bool:
    with contextlib.suppress(Exception):  # a part's own `==`, or only its model can serialise it
        if column.parts == column.forms:
            return True
        is_scalar = [type(form) in JSON_SCALARS for form in column.forms]
        scalars = json_values.to_builtins(list(compress(column.parts, is_scalar)))
        return bool(scalars == list(compress(column.forms, is_scalar)))
    return False


def _nested_parts(container: Any) -> dict[Any, Any]:
    parts = {step: without_root_model(part) for step, part in (parts_of(container) or {}).items()}
    return {step: part for step, part in parts.items() if parts_of(part) is not None}
