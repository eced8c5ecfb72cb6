"""Decides which fields of a Pydantic dataclass are saved by Pydantic.

A store whose `type` is such a class leaves all of it to Pydantic. Inside another value, msgspec has
always saved and loaded it as an ordinary dataclass. The two libraries write `bytes` and a long
`timedelta` differently, and only Pydantic runs validators, so a switch of the whole class would
change what existing rows mean. Pydantic therefore gets only the *custom* fields: those that it
excludes, or gives to a serializer. Its own types, such as `HttpUrl` and `SecretStr`, have one.
"""

import dataclasses
import functools
import sys
from collections.abc import Sequence
from typing import Any, Final

from shard_coordinator.codec.schema_nodes import Schema, definitions_in, nodes, text_at

_CLASSES_MAX: Final = 1024
_EXCLUSIONS: Final = ("serialization_exclude", "serialization_exclude_if")
# These have no serializer, but msgspec cannot load them, or saves what Pydantic cannot load.
_PYDANTIC_ONLY: Final = {"complex", "counter", "deque", "fraction", "json", "multi-host-url", "url"}


def is_pydantic_class(kind: Any) -> bool:
    """Whether this is a Pydantic model or dataclass, or a subclass of one."""
    return hasattr(kind, "__pydantic_serializer__")


def is_model(kind: Any) -> bool:
    """Whether this is the class of a Pydantic model."""
    return hasattr(kind, "model_validate_json")


@functools.lru_cache(maxsize=_CLASSES_MAX)
def adapter_of(kind: Any) -> Any:
    """Return the `TypeAdapter`. A subclass's inherited serializer would miss its new fields."""
    pydantic: Any = sys.modules["pydantic"]
    return pydantic.TypeAdapter(kind)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def custom_fields(kind: Any) -> frozenset[str]:
    """Return the custom fields, which is all with a `model_serializer`. Other classes have none."""
    if not (is_pydantic_class(kind) and hasattr(kind, "__dataclass_fields__")):
        return frozenset()
    node = adapter_of(kind).core_schema
    definitions = definitions_in(node)
    while "serialization" not in node:
        if node["type"] == "dataclass-args":
            return frozenset(one["name"] for one in node["fields"] if _is_custom(one, definitions))
        if (node := node.get("schema") or definitions.get(node.get("schema_ref"))) is None:
            break  # the class makes its own schema
    return frozenset(field.name for field in dataclasses.fields(kind))


def _is_custom(field: Schema, definitions: Schema) -> bool:
    """A Pydantic class in the field does not count, because it is asked by itself."""
    return any(
        _has_serializer(node)
        or any(map(node.get, _EXCLUSIONS))
        or text_at(node, "type") in _PYDANTIC_ONLY
        for node in nodes(field, definitions, _is_pydantic_record)
    )


def _has_serializer(node: Schema) -> bool:
    """Pydantic has one for `Sequence`, which only makes a list, as msgspec does."""
    if not isinstance(serializer := node.get("serialization"), dict):
        return False
    stock = adapter_of(Sequence[Any]).core_schema.get("serialization", {})
    return "function" not in stock or serializer.get("function") is not stock["function"]


def _is_pydantic_record(node: Schema) -> bool:
    return text_at(node, "type") in ("model", "dataclass") and is_pydantic_class(node.get("cls"))
