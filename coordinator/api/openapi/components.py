"""Builds the document's JSON schemas, with stable names and a description for each field."""

import ast
import dataclasses
import inspect
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import zip_longest
from typing import Any, Final, get_args, get_type_hints

import msgspec

from coordinator.api.openapi.kit_records import SENT_TYPES, is_kit_record, require_sent_fields
from coordinator.config.policy import POLICY_DESCRIPTIONS

_NUMBER_FORMATS: Final = {"integer": "int64", "number": "double"}
"""Without a format, generators choose 32 bits, which cannot hold an epoch."""


def typed_schema(kind: str) -> dict[str, Any]:
    """Return the schema of a JSON type, with the format of a number."""
    if kind in _NUMBER_FORMATS:
        return {"type": kind, "format": _NUMBER_FORMATS[kind]}
    return {"type": kind}


def schema_ref(class_name: str) -> dict[str, str]:
    """Return a JSON reference to the schema of a class."""
    return {"$ref": f"#/components/schemas/{class_name}"}


def build_schemas(requests: set[type], responses: set[type]) -> dict[str, Any]:
    """Return the schemas of the given bodies and their nested types, by class name."""
    types = [*SENT_TYPES.values(), *requests, *responses]
    references, schemas = msgspec.json.schema_components(types, ref_template="{name}")
    for (record, field), sent in zip(SENT_TYPES, references, strict=False):
        schemas[record.__name__]["properties"][field] = sent
    request_records = set(_nested_records(requests))
    for record in request_records.union(_nested_records(responses)):
        properties = schemas[record.__name__]["properties"]
        descriptions = _field_descriptions(record)
        if is_kit_record(record):
            require_sent_fields(record, schemas[record.__name__])
        if record in request_records:
            for name in properties.keys() - schemas[record.__name__].get("required", ()):
                properties[name] = _allow_null(properties[name])
        for name, schema in properties.items():
            if description := descriptions.get(name):
                schema["description"] = description
            # openapi-typescript makes a property with `default` required, even in a request.
            default = schema.pop("default", None) if record in request_records else None
            if default not in (None, "", [], (), {}):
                note = f"Default: `{msgspec.json.encode(default).decode()}`."
                schema["description"] = f"{schema.get('description', '')} {note}".lstrip()
    return {name: _publish(schema) for name, schema in sorted(schemas.items())}


def _allow_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Add null to the schema of an optional list or map, as the request decoder does."""
    if schema.get("type") not in {"array", "object"}:
        return schema
    schema.pop("default", None)
    return {"anyOf": [schema, {"type": "null"}]}


def _nested_records(annotations: Iterable[Any]) -> Iterator[type]:
    """Yield every struct and dataclass that is reachable from the annotations."""
    for annotation in annotations:
        if isinstance(annotation, type) and (
            issubclass(annotation, msgspec.Struct) or dataclasses.is_dataclass(annotation)
        ):
            yield annotation
            yield from _nested_records(get_type_hints(annotation).values())
        else:
            yield from _nested_records(get_args(annotation))


def _field_descriptions(record: type) -> dict[str, str]:
    if record in POLICY_DESCRIPTIONS:
        return POLICY_DESCRIPTIONS[record]
    own = _read_field_docs(record.__module__).get(record.__name__, {})
    base = record.__mro__[1]
    return own if base in {msgspec.Struct, object} else _field_descriptions(base) | own


@cache
def _read_field_docs(module: str) -> dict[str, dict[str, str]]:
    """Read each field's docstring or `#:` comment from the source, by class and field name."""
    try:
        source = inspect.getsource(sys.modules[module])
    except OSError:  # A bytecode-only installation must still start.
        return {}
    lines = source.splitlines()
    docs: dict[str, dict[str, str]] = {}
    for cls in (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)):
        fields = docs[cls.name] = {}
        for statement, following in zip_longest(cls.body, cls.body[1:]):
            match statement, following:
                case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                    fields[name] = " ".join(text.split())
                case ast.AnnAssign(ast.Name(name), lineno=line), _ if "  #: " in lines[line - 1]:
                    fields[name] = lines[line - 1].partition("  #: ")[2]
    return docs


def _publish(value: Any) -> Any:
    """Replace the class names that msgspec puts in references, and give each number its format."""
    if isinstance(value, list):
        return [_publish(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "$ref" in value:
        return value | schema_ref(value["$ref"])
    published = {key: _publish(item) for key, item in value.items()}
    kind = value.get("type")
    return published | typed_schema(kind) if isinstance(kind, str) else published
