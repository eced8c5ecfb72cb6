"""Reads from a Pydantic model's core schema where user code takes part in a save or a load."""

import typing
from collections.abc import Iterator, Mapping
from typing import Any, Final

from shard_coordinator.stored.codec.json_values import has_stock_method

Plan = dict[str, "Plan"] | type[list[Any]] | type[dict[Any, Any]] | None
"""The containers of a type in which each item loads the same, at any time and beside any others.

It is `list` or `dict` for such a container, the plans of its fields for a model, and else None.
"""

Schema = Mapping[str, Any]

_CONTAINERS: Final[dict[Any, Plan]] = {"list": list, "dict": dict}
_WRAPPERS: Final = {"definitions", "default", "nullable"}
# A schema of any other type, which includes those of later versions, is taken to run user code.
_DECLARATIVE: Final = {
    *_CONTAINERS,
    *_WRAPPERS,
    *("definition-ref", "model", "model-fields", "model-field", "computed-field"),
    *("typed-dict", "typed-dict-field", "set", "frozenset", "tuple", "union", "tagged-union"),
    *("any", "none", "bool", "int", "float", "decimal", "str", "bytes", "literal", "enum", "uuid"),
    *("date", "time", "datetime", "timedelta"),
}
_READS_FIELDS: Final = {"with-info", "general", "field"}  # the last two before Pydantic 2.4
_HOOKS: Final = ("serialization", "post_init", "custom_init", "missing", "now_op")


def has_serializer(kind: type) -> bool:
    """Whether this is a Pydantic model that may call a function to serialise one of its parts."""
    if not getattr(kind, "__pydantic_complete__", True):  # its schema is not built yet
        return True
    nodes = _nodes(getattr(kind, "__pydantic_core_schema__", None), {})
    return any("serialization" in node for node in nodes)


def plan_for(kind: Any) -> Plan:
    """Return the plan of a model, or of a list or dict of models."""
    container = typing.get_origin(kind)
    model = (
        typing.get_args(kind)[-1] if container in (list, dict) and typing.get_args(kind) else kind
    )
    if not all(has_stock_method(model, name) for name in ("model_dump", "model_validate_json")):
        return None
    schema = model.__pydantic_core_schema__
    if not model.__pydantic_complete__:
        return None
    definitions = {node["ref"]: node for node in _nodes(schema, {}) if _text(node, "ref")}
    if model is kind:
        return _plan(schema, definitions, {})
    return container if _is_declarative(schema, definitions) else None


def _plan(schema: Schema, definitions: Schema, models: dict[type, Plan]) -> Plan:
    if _has_hook(schema):
        return None
    if schema["type"] == "definition-ref":
        return _plan(definitions[schema["schema_ref"]], definitions, models)
    if schema["type"] == "model":
        if (model := schema["cls"]) not in models:
            models[model] = None  # ends a cycle
            models[model] = _plan(schema["schema"], definitions, models)
        return models[model]
    if schema["type"] in _WRAPPERS and "on_error" not in schema:
        return _plan(schema["schema"], definitions, models)
    if schema["type"] == "model-fields" and not _has_dependent_fields(schema, definitions):
        fields = schema["fields"].items()
        plans = {name: _plan(field["schema"], definitions, models) for name, field in fields}
        return {name: plan for name, plan in plans.items() if plan} or None
    if "min_length" in schema or "max_length" in schema:
        return None
    container = _CONTAINERS.get(schema["type"])
    return container if container and _is_declarative(schema, definitions) else None


def _has_dependent_fields(schema: Schema, definitions: Schema) -> bool:
    """Whether the load of one of a model's fields may read another field."""
    for name, field in schema["fields"].items():
        alias = field.get("validation_alias", name)
        if not isinstance(alias, str) or (alias != name and alias in schema["fields"]):
            return True
    return any(
        _text(node, "type") in _READS_FIELDS or node.get("default_factory_takes_data")
        for node in _nodes(schema, definitions)
    )


def _is_declarative(schema: Schema, definitions: Schema) -> bool:
    for node in _nodes(schema, definitions):
        kind = _text(node, "type")
        if kind is None:
            continue
        if kind not in _DECLARATIVE or _has_hook(node):
            return False
        if kind == "model" and not has_stock_method(node.get("cls"), "__eq__"):
            return False
    return True


def _has_hook(schema: Schema) -> bool:
    return any(map(schema.get, _HOOKS)) or callable(schema.get("discriminator"))


def _text(node: Schema, key: str) -> str | None:
    """A node may also be a dict of fields or a default, with any content under the key."""
    content = node.get(key)
    return content if isinstance(content, str) else None


def _nodes(schema: Any, definitions: Schema) -> Iterator[Schema]:
    """Yield each mapping in the schema, and in the definitions that it refers to."""
    unseen, seen = [schema], set()
    while unseen:
        node = unseen.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, Mapping):
            yield node
            unseen += node.values()
            if reference := _text(node, "schema_ref"):
                unseen.append(definitions.get(reference))
        elif isinstance(node, list | tuple):
            unseen += node
