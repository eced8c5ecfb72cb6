"""The OpenAPI document describes every item and suits client generators.

The last test sends requests to a real node, whose errors must list the allowed values of an enum.
"""

import json
import re

import msgspec
import pytest

from shard_coordinator.wire import protocol
from tests.api.client import ApiClient
from tests.api.responses import OPENAPI_DOCUMENT

SCHEMAS = OPENAPI_DOCUMENT["components"]["schemas"]
OPERATIONS = {
    operation["operationId"]: operation
    for path in OPENAPI_DOCUMENT["paths"].values()
    for operation in path.values()
}


def properties_of(names):
    """Return the properties of the named schemas, keyed by `Schema.field`."""
    return {
        f"{name}.{field}": schema
        for name in names
        for field, schema in SCHEMAS[name].get("properties", {}).items()
    }


def referenced_schemas(value):
    """Yield the names of the schemas that a part of the document refers to, recursively."""
    for name in set(re.findall(r"#/components/schemas/(\w+)", json.dumps(value))):
        yield name
        yield from referenced_schemas(SCHEMAS[name])


PROPERTIES = properties_of(SCHEMAS)
PARAMETERS = {
    f"{name} {parameter['name']}": parameter
    for name, operation in OPERATIONS.items()
    for parameter in operation["parameters"]
}


@pytest.mark.parametrize(
    "items",
    [SCHEMAS, PROPERTIES, PARAMETERS, OPERATIONS],
    ids=["schemas", "properties", "parameters", "operations"],
)
def test_everything_has_a_description(items):
    def own_text(item):
        """The description without the sentences that the generator appends."""
        return re.split("Default: |Served by ", item.get("description", ""))[0].strip()

    assert items
    assert [name for name, item in items.items() if not own_text(item)] == []


@pytest.mark.parametrize(
    ("name", "description"),
    [
        ("ShardView.key", "Shard key."),
        ("DeclareRequest.keys", "Shard keys. The request body is also limited to 1 MiB."),
        ("HeartbeatRequest.status", '`leaving` starts a graceful shutdown. Default: `"active"`.'),
    ],
    ids=["comment", "docstring", "comment and default"],
)
def test_descriptions_come_from_comments_docstrings_and_defaults(name, description):
    assert PROPERTIES[name]["description"] == description


def test_request_fields_have_no_default_keyword():
    """openapi-typescript treats a property with `default` as required."""
    bodies = [operation.get("requestBody") for operation in OPERATIONS.values()]
    fields = properties_of(referenced_schemas(bodies))
    assert {"DrainRequest.force", "HeldShard.load"} <= fields.keys()
    assert [name for name, schema in fields.items() if '"default":' in json.dumps(schema)] == []


def nested_objects(value):
    """Yield every JSON object in a value."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from nested_objects(item)


@pytest.mark.parametrize(("kind", "expected"), [("integer", "int64"), ("number", "double")])
def test_every_number_has_64_bits(kind, expected):
    """Without a format, a generated Go or Java client cannot read an epoch."""
    schemas = [item for item in nested_objects(OPENAPI_DOCUMENT) if item.get("type") == kind]
    assert {schema.get("format") for schema in schemas} == {expected}


@pytest.mark.parametrize(
    ("record", "schema_name"),
    [
        (protocol.HeartbeatAnswer, "HeartbeatResponse"),
        (protocol.AssignmentsAnswer, "AssignmentsResponse"),
        (protocol.RoutingAnswer, "RoutingAnswer"),
    ],
)
def test_an_absent_response_field_means_the_same_as_in_the_kit(record, schema_name):
    """An older node omits newer fields, and a generated client then uses the document's default."""
    properties = SCHEMAS[schema_name]["properties"]
    fields = {field.name: field for field in msgspec.structs.fields(record)}
    assert fields.keys() <= properties.keys()
    assert all(name.startswith("accepts_") for name in properties.keys() - fields.keys())
    for name, field in fields.items():
        if "default" in (schema := properties[name]):
            default = field.default_factory() if callable(field.default_factory) else field.default
            assert schema["default"] == default, name


def test_optional_lists_and_maps_in_requests_may_be_null():
    requests = [operation.get("requestBody") for operation in OPERATIONS.values()]
    fields = properties_of(referenced_schemas(requests))
    never_null = {
        name for name, field in fields.items() if field.get("type") in {"array", "object"}
    }
    assert never_null == {"DeclareRequest.keys", "ImportRequest.shards"}  # they are required


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize(
    ("method", "path", "body", "choices"),
    [
        ("PUT", "", {"kind": "x"}, "'fixed' or 'open'"),
        ("PATCH", "", {"policy": {"on_lease_loss": "x"}}, "'stop' or 'continue'"),
        ("PATCH", "", {"policy": {"mass_failure_hold_s": "x"}}, "a number or 'forever'"),
        (
            "POST",
            "/balance/what-if",
            {"policy": {"balancer": {"by": "x"}}},
            "'auto' or 'load' or 'count'",
        ),
        ("POST", "/executors/e1/heartbeat", {"status": "x"}, "'active' or 'leaving'"),
        ("GET", "/shards?sort=x", None, "key, load"),
    ],
)
async def test_invalid_enum_value_lists_the_choices(api: ApiClient, method, path, body, choices):
    ns_path = await api.create_namespace()
    response = await api.request(method, ns_path + path, body)
    assert response.reason == "invalid"
    assert "'x'" in response.body["detail"]
    assert choices in response.body["detail"]
