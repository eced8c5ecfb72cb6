"""Checks a decoded Pydantic dataclass, which msgspec takes for an ordinary one.

A field with a validator is left out. That has run at the sender, and may reject its own result.
"""

import functools
import sys
from typing import Any, Final

from shard_coordinator.codec.differences import is_equal
from shard_coordinator.codec.pydantic_dataclasses import adapter_of, is_model, is_pydantic_class
from shard_coordinator.codec.schema_nodes import Schema, definitions_in, nodes, text_at
from shard_coordinator.values.descriptions import SCALARS
from shard_coordinator.values.models import validated
from shard_coordinator.values.walks import set_field, slots_of

_CLASSES_MAX: Final = 1024


def check_constraints(value: Any) -> None:
    """Raise ValueError if a field breaks a constraint. Give each missing field its default."""
    if type(value) in SCALARS or is_model(kind := value.__class__):  # Pydantic has loaded a model
        return
    for part in (slots_of(value) or {}).values():
        check_constraints(part)
    if is_pydantic_class(kind):
        _check(value, kind)


def _check(record: Any, kind: Any) -> None:
    declared, field_info = kind.__pydantic_fields__, sys.modules["pydantic"].fields.FieldInfo
    parts = {name: getattr(record, name) for name in declared if hasattr(record, name)}
    for name, part in parts.items():
        if isinstance(part, field_info):  # msgspec has taken it for the default
            if part.is_required():
                raise ValueError(f"{kind.__name__} lacks its field {name!r}")
            parts[name] = part.get_default(call_default_factory=True, validated_data=parts)
            set_field(record, name, parts[name])
    # Pydantic does not check a default either.
    given = {name: one for name, one in parts.items() if not is_equal(one, declared[name].default)}
    validated(kind, lambda: _validator_of(kind).validate_python(given, strict=False))


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _validator_of(kind: Any) -> Any:
    """Return the validator of a dict with any of the fields whose validation runs no function."""
    core, schema = sys.modules["pydantic_core"], adapter_of(kind).core_schema
    definitions, config, node = definitions_in(schema), None, schema
    while node is not None and node["type"] != "dataclass-args":
        config = node.get("config", config)
        node = node.get("schema") or definitions.get(node.get("schema_ref"))
    fields = {
        field["name"]: core.core_schema.typed_dict_field(_given(field["schema"]), required=False)
        for field in (node["fields"] if node else ())
        if _is_declarative(field, definitions)
    }
    config = {**(config or {}), "extra_fields_behavior": "ignore"}
    checked = core.core_schema.typed_dict_schema(fields, config=config)
    shared = schema["definitions"] if schema["type"] == "definitions" else []
    return core.SchemaValidator(core.core_schema.definitions_schema(checked, shared), config)


def _given(schema: Schema) -> Any:
    return schema["schema"] if schema["type"] == "default" else schema


def _is_declarative(field: Schema, definitions: Schema) -> bool:
    """Pydantic takes an instance of a class as it is, so the functions within one do not count."""
    parts = nodes(field, definitions, lambda one: text_at(one, "type") in ("dataclass", "model"))
    return not any(map(_may_reject_its_result, parts))


def _may_reject_its_result(schema: Schema) -> bool:
    """A pattern applies to a text before its case is changed."""
    changes_case = schema.get("to_upper") is True or schema.get("to_lower") is True
    is_function = (text_at(schema, "type") or "").startswith(("function-", "json"))
    return is_function or (changes_case and "pattern" in schema)
