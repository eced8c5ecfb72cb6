"""Keeps the fields of a row that the store's type does not declare, as a later release adds them.

The value has no room for such fields, so a tree of `Node`s beside it holds them. They belong to a
record, and follow it when it moves within the value. A new record of the same class inherits the
fields of the one that it replaces, so that `dataclasses.replace` and `model_copy` lose nothing.
"""

import functools
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from shard_coordinator.stored import item_pairs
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

    def __init__(self, typed_dicts: list[Any]) -> None:
        """The type's `TypedDict`s are needed because their values are plain dicts."""
        self._typed_dicts: Final = typed_dicts

    def find(self, part: Any, row: Any, data: Any) -> Node:
        """Return the tree for a part that was just loaded from `row`, and is saved as `data`."""
        part = without_root_model(part)
        if not _has_more(row, data):
            return Node(part, {}, {})
        parts = _nested_parts(part)
        in_row, in_data = _json_forms(part, parts, row), _json_forms(part, parts, data)
        children = {
            step: self.find(child, in_row.get(step), in_data.get(step))
            for step, child in parts.items()
        }
        unknown = {}
        if (declared := self._declared_names(part)) is not None:
            row_parts = parts_of(row) or {}
            unknown = {name: row_parts[name] for name in row_parts if name not in declared}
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

    def __init__(self, loaded: Node, on_loss: Callable[[Path, str], None]) -> None:
        self._loaded: Final = loaded  # a record may be out of the value during one snapshot
        self._last = loaded
        self._on_loss: Final = on_loss

    def follow(self, value: Any) -> Node:
        """Return the tree for the value as it is now."""
        value = without_root_model(value)
        if self._last is self._loaded and self._loaded.is_in_place(value):
            return self._loaded
        known = {id(node.part): node for node in (*self._loaded.walk(), *self._last.walk())}
        staying = {id(part): known[id(part)] for part in _walk(value) if id(part) in known}
        self._last = self._follow(value, self._last, staying, [])
        return self._last

    def _follow(
        self, part: Any, replaced: Node | None, staying: dict[int, Node], path: Path
    ) -> Node:
        """`staying` has the nodes of the objects that are still in the value, by their `id`."""
        if id(part) in staying:
            former = staying[id(part)]
        elif replaced and id(replaced.part) not in staying and _is_same_kind(part, replaced.part):
            former = replaced
        else:
            former = Node(part, {}, {})
        parts, former_children = _nested_parts(part), former.children
        if isinstance(part, SEQUENCES):
            former_children = self._former_items(parts, former, staying, path)
        children = {
            step: self._follow(child, former_children.get(step), staying, [*path, step])
            for step, child in parts.items()
        }
        return Node.pruned(part, former.unknown, children)

    def _former_items(
        self, items: dict[int, Any], former: Node, staying: dict[int, Node], path: Path
    ) -> dict[int, Node]:
        """Return the former node of each item. Warn if a new item may be a copy of a lost one."""
        nodes = dict(former.children)
        pairs = item_pairs.pair_with_former(items, {index: nodes[index].part for index in nodes})
        paired = {index: nodes.pop(former_index) for index, former_index in pairs.items()}
        if len(paired) < len(items):
            for index, node in nodes.items():
                if id(node.part) not in staying and (fields := node.fields()):
                    self._on_loss([*path, index], ", ".join(str(name) for _, name in fields))
        return paired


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
        return item_pairs.pair_with_json(parts, _nested_parts(json_parts))
    steps = {step: find_step(step, json_parts) for step in parts}
    return {step: found for step, found in steps.items() if found is not MISSING}
