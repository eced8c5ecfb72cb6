"""Walks through a core schema of Pydantic."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

Schema = Mapping[str, Any]


def definitions_in(schema: Schema) -> Schema:
    """Return the parts of the schema that others can refer to, by their names."""
    return {node["ref"]: node for node in nodes(schema, {}) if text_at(node, "ref")}


def text_at(node: Schema, key: str) -> str | None:
    """A node may also be a dict of fields or a default, with any content under the key."""
    content = node.get(key)
    return content if isinstance(content, str) else None


def nodes(
    schema: Any, definitions: Schema, is_leaf: Callable[[Schema], bool] = lambda _node: False
) -> Iterator[Schema]:
    """Yield each mapping in the schema, and in the definitions that it refers to."""
    unseen, seen = [schema], set()
    while unseen:
        node = unseen.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, Mapping):
            yield node
            if is_leaf(node):
                continue
            unseen += node.values()
            if reference := text_at(node, "schema_ref"):
                unseen.append(definitions.get(reference))
        elif isinstance(node, list | tuple):
            unseen += node
