"""Reads from a Pydantic model's core schema where user code takes part in a save or a load."""

from typing import Any, Final

from shard_coordinator.codec.json_values import has_stock_method
from shard_coordinator.codec.parts import Plan
from shard_coordinator.codec.schema_nodes import Schema, definitions_in, nodes, text_at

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
    schema = getattr(kind, "__pydantic_core_schema__", None)
    return any("serialization" in node for node in nodes(schema, {}))


def model_plan(kind: Any) -> Plan:
    """Return the plan of a Pydantic model, or None for any other class."""
    schema = _stock_schema(kind)
    return None if schema is None else _plan(schema, definitions_in(schema), {})


def is_declarative_model(kind: Any) -> bool:
    """Whether this is a Pydantic model whose saves and loads run no user code."""
    schema = _stock_schema(kind)
    return schema is not None and _is_declarative(schema, definitions_in(schema))


def _stock_schema(kind: Any) -> Any:
    """Return the schema if it is built, and if no overridden method can depart from it."""
    is_stock = all(has_stock_method(kind, name) for name in ("model_dump", "model_validate_json"))
    return kind.__pydantic_core_schema__ if is_stock and kind.__pydantic_complete__ else None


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
    has_models = any(text_at(node, "type") == "model" for node in nodes(schema, definitions))
    if has_models and _is_declarative(schema, definitions):  # other items load fast enough
        return _CONTAINERS.get(schema["type"])
    return None


def _has_dependent_fields(schema: Schema, definitions: Schema) -> bool:
    """Whether the load of one of a model's fields may read another field."""
    for name, field in schema["fields"].items():
        alias = field.get("validation_alias", name)
        if not isinstance(alias, str) or (alias != name and alias in schema["fields"]):
            return True
    return any(
        text_at(node, "type") in _READS_FIELDS or node.get("default_factory_takes_data")
        for node in nodes(schema, definitions)
    )


def _is_declarative(schema: Schema, definitions: Schema) -> bool:
    for node in nodes(schema, definitions):
        kind = text_at(node, "type")
        if kind is not None and (kind not in _DECLARATIVE or _has_hook(node)):
            return False
        if isinstance(node.get("validation_alias"), list):  # an unknown field may feed it
            return False
    return True


def _has_hook(schema: Schema) -> bool:
    return any(map(schema.get, _HOOKS)) or callable(schema.get("discriminator"))
