"""Keeps the fields of a row that the store's type does not declare, as a later release adds them.

The value has no room for such fields, so a tree of `Node`s beside it holds them. They belong to a
record, and follow it when it moves within the value. In a place that has a name, unlike a list's
item, a new record of the same class inherits the fields of the one that it replaces, so that
`dataclasses.replace` and `model_copy` lose nothing.
"""

import functools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from shard_coordinator.stored.item_pairs import content_of, pair_with_json, pair_with_originals
from shard_coordinator.stored.json_values import Path
from shard_coordinator.stored.parts import (
    JSON_SCALARS,
    MISSING,
    SEQUENCES,
    find_step,
    is_container,
    parts_of,
    without_root_model,
)

Field = tuple[type, Any]
"""A record's class, and the name of a field that this class lacks."""

Warn = Callable[[Path, str], None]
"""Gets a path, and the names of unknown fields there."""


@dataclass(frozen=True, slots=True)
class Node:
    """A record or container of the value, as it was at a load or a snapshot."""

    part: Any
    unknown: Mapping[Any, Any]  # the JSON values of its unknown fields
    children: dict[Any, "Node"]  # empty unless there are unknown fields below

    @classmethod
    def pruned(cls, part: Any, unknown: Mapping[Any, Any], children: dict[Any, "Node"]) -> "Node":
        """Return a node, with its children only if they lead to unknown fields."""
        is_needed = any(child.unknown or child.children for child in children.values())
        return cls(part, unknown, children if is_needed else {})

    def is_in_place(self, part: Any) -> bool:
        """Whether the part still consists of the objects that this tree has."""
        if part is not self.part:
            return False
        if not self.children:
            return True
        parts = _nested_parts(part)
        if parts.keys() != self.children.keys():
            return False
        return all(child.is_in_place(parts[step]) for step, child in self.children.items())

    def walk(self) -> Iterator["Node"]:
        """Yield this node and all below it."""
        yield self
        for child in self.children.values():
            yield from child.walk()

    def owners(self, path: Path) -> Iterator[tuple[Path, "Node"]]:
        """Yield each node that has unknown fields, with its path."""
        if self.unknown:
            yield path, self
        for step, child in self.children.items():
            yield from child.owners([*path, step])

    def fields(self) -> list[Field]:
        """Return the distinct unknown fields in this node and below it."""
        found = ((type(node.part), name) for node in self.walk() for name in node.unknown)
        return list(dict.fromkeys(found))

    def add_to(self, data: Any, fields: Container[Field]) -> Any:
        """Return a copy of the part's JSON form that also has these unknown fields."""
        data_parts = parts_of(data)
        if data_parts is None or not (self.unknown or self.children):
            return data
        merged = dict(data_parts)
        parts = {step: child.part for step, child in self.children.items()}
        for step, data_step in _steps_in_json(self.part, parts, data_parts).items():
            merged[data_step] = self.children[step].add_to(merged[data_step], fields)
        for name, content in self.unknown.items():
            if (type(self.part), name) in fields:
                merged.setdefault(name, content)
        return merged if isinstance(data, dict) else list(merged.values())


class Finder:
    """Finds the unknown fields in the rows of one type."""

    def __init__(self, typed_dicts: list[Any], on_loss: Warn) -> None:
        """The type's `TypedDict`s are needed because their values are plain dicts."""
        self._typed_dicts: Final = typed_dicts
        self._on_loss: Final = on_loss

    def find(self, part: Any, row: Any, data: Any, path: Path) -> Node:
        """Return the tree for a part that was just loaded from `row`, and is saved as `data`."""
        part = without_root_model(part)
        if not _has_more(row, data):
            return Node(part, {}, {})
        parts, row = _nested_parts(part), _by_field_name(part, row)
        in_row, in_data = _json_forms(part, parts, row), _json_forms(part, parts, data)
        children = {
            step: self.find(child, in_row.get(step), in_data.get(step), [*path, step])
            for step, child in parts.items()
        }
        unknown = {}
        if (declared := self._declared_names(part)) is not None:
            row_parts = parts_of(row) or {}
            unknown = {name: row_parts[name] for name in row_parts if name not in declared}
        elif unmatched := parts.keys() - in_row.keys():  # a validator has changed keys or items
            matched = {id(form) for form in in_row.values()}
            rest = [form for form in _nested_parts(row).values() if id(form) not in matched]
            if lost := _names_in(rest) - _names_in([in_data.get(step) for step in unmatched]):
                self._on_loss(path, _listed(lost))
        return Node.pruned(part, unknown, children)

    def _declared_names(self, part: Any) -> Container[Any] | None:
        """Return None unless the part is a record, or a dict that fits one of the `TypedDict`s."""
        if isinstance(part, msgspec.Struct):
            return {*(parts_of(part) or ()), part.__struct_config__.tag_field}
        if not is_container(part):
            return parts_of(part)
        if isinstance(part, dict):
            for kind in self._typed_dicts:
                if kind.__required_keys__ <= part.keys() <= kind.__annotations__.keys():
                    return part
        return None


class UnknownFields:
    """The unknown fields of one key."""

    def __init__(self, loaded: Node, on_loss: Warn, on_inheritance: Warn) -> None:
        self._loaded: Final = loaded  # a record may be out of the value during one snapshot
        self._last = loaded
        self._on_loss: Final = on_loss
        self._on_inheritance: Final = on_inheritance

    def follow(self, value: Any) -> Node:
        """Return the tree for the value as it is now."""
        value = without_root_model(value)
        if self._last is self._loaded and self._loaded.is_in_place(value):
            return self._loaded
        known = {id(node.part): node for node in (*self._loaded.walk(), *self._last.walk())}
        staying = {id(part): known[id(part)] for part in _walk(value) if id(part) in known}
        tree = self._follow(value, self._last, staying, [])
        kept = {id(node.unknown) for node in tree.walk()}
        for path, node in self._last.owners([]):
            if id(node.unknown) not in kept:
                self._on_loss(path, _listed(node.unknown))
        self._last = tree
        return tree

    def _follow(
        self, part: Any, replaced: Node | None, staying: dict[int, Node], path: Path
    ) -> Node:
        """`staying` has the nodes of the objects that are still in the value, by their `id`."""
        if id(part) in staying:
            former = staying[id(part)]
        elif replaced and id(replaced.part) not in staying and _is_same_kind(part, replaced.part):
            former = replaced
            # The whole value is always its key's record. A nested one may be another record.
            if path and former.unknown and content_of(part) != content_of(former.part):
                self._on_inheritance(path, _listed(former.unknown))
        else:
            former = Node(part, {}, {})
        parts, former_children = _nested_parts(part), former.children
        if isinstance(part, SEQUENCES):
            former_children = _originals(part, former, staying)
        children = {
            step: self._follow(child, former_children.get(step), staying, [*path, step])
            for step, child in parts.items()
        }
        return Node.pruned(part, former.unknown, children)


def _originals(sequence: Any, former: Node, staying: Container[int]) -> dict[int, Node]:
    """Return the former nodes of the items, if the sequence is a deep copy.

    In any other sequence, a new item is another record, even if it equals a removed one.
    """
    originals = {index: node.part for index, node in former.children.items()}
    if not originals or any(id(part) in staying for part in (former.part, *originals.values())):
        return {}
    pairs = pair_with_originals(_nested_parts(sequence), originals)
    return {index: former.children[original] for index, original in pairs.items()}


def _by_field_name(record: Any, row: Any) -> Any:
    """Return a Pydantic record's row with names in place of aliases, and no computed fields."""
    kind = type(record)
    fields = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None)
    if not fields or not isinstance(row, dict):
        return row
    computed = getattr(kind, "model_computed_fields", ())
    renamed = {name: content for name, content in row.items() if name not in computed}
    for name, field in fields.items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        present = [alias for alias in aliases if isinstance(alias, str) and alias in row]
        if present:
            renamed[name] = row[present[0]]
        for alias in present:
            if alias not in fields:
                renamed.pop(alias, None)
    return renamed


def _names_in(data: Any) -> set[str]:
    return {name for part in _walk(data) if isinstance(part, dict) for name in part}


def _listed(names: Iterable[Any]) -> str:
    return ", ".join(sorted(map(str, names)))


def _is_same_kind(part: Any, other: Any) -> bool:
    if isinstance(part, SEQUENCES):
        return isinstance(other, SEQUENCES)
    if isinstance(part, Mapping):
        return isinstance(other, Mapping)
    return type(part) is type(other)


def _nested_parts(value: Any) -> dict[Any, Any]:
    """Return the saved parts that are records or containers themselves."""
    unsaved = _unsaved_names(value.__class__)
    nested = {}
    for step, part in (parts_of(value) or {}).items():
        if type(part) not in JSON_SCALARS and step not in unsaved:
            content = without_root_model(part)
            if parts_of(content) is not None:
                nested[step] = content
    return nested


@functools.cache
def _unsaved_names(kind: Any) -> set[str]:
    """Return what a Pydantic model leaves out. It may refer back to an enclosing record."""
    if not hasattr(kind, "model_fields"):
        return set()
    excluded = {name for name, field in kind.model_fields.items() if field.exclude}
    return excluded | set(kind.__private_attributes__)


def _walk(value: Any) -> Iterator[Any]:
    yield value
    for part in _nested_parts(value).values():
        yield from _walk(part)


def _has_more(row: Any, data: Any) -> bool:
    """Whether one JSON value has a name or an item that the other lacks. It saves most searches."""
    if not isinstance(row, dict | list) or row == data:
        return False
    if type(row) is not type(data):
        return True
    if isinstance(row, list):
        return len(row) > len(data) or any(map(_has_more, row, data))
    return any(name not in data or _has_more(row[name], data[name]) for name in row)


def _json_forms(value: Any, parts: dict[Any, Any], data: Any) -> dict[Any, Any]:
    """Return what the value's JSON form has for each of these nested parts."""
    json_parts = parts_of(data) or {}
    return {step: json_parts[at] for step, at in _steps_in_json(value, parts, json_parts).items()}


def _steps_in_json(
    value: Any, parts: dict[Any, Any], json_parts: Mapping[Any, Any]
) -> dict[Any, Any]:
    """Return where these nested parts of the value are in its JSON form."""
    if isinstance(value, SEQUENCES):
        return pair_with_json(parts, _nested_parts(json_parts))
    steps = {step: find_step(step, json_parts) for step in parts}
    return {step: found for step, found in steps.items() if found is not MISSING}
