"""Clients generated from a release's OpenAPI document keep working.

`recorded` is the document of each release and `current` that of this code. `breaking_changes` lists
removed or narrowed parts, and allows additions. Schemas are compared where they are used, because
no request or response has their names.
"""

import json

import pytest

from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from tests.compat.compare import breaking_changes
from tests.compat.describe import without_prose
from tests.compat.release import VERSIONS, read_fixture


@pytest.fixture(scope="module", params=VERSIONS[-1:])
def recorded(request):
    return with_schemas_in_place(read_fixture("openapi.json", request.param))


@pytest.fixture(scope="module")
def current():
    return with_schemas_in_place(without_prose(json.loads(document(ROUTES))))


def with_schemas_in_place(openapi):
    """Replace each reference to a schema with that schema."""
    schemas = openapi["components"].pop("schemas")

    def resolve(value):
        if isinstance(value, list):
            return [resolve(item) for item in value]
        if not isinstance(value, dict):
            return value
        if value.get("$ref", "").startswith("#/components/schemas/"):
            value = schemas[value["$ref"].rpartition("/")[2]] | value
            del value["$ref"]
            if "enum" in value.get("propertyNames", {}):  # only a part of that schema is allowed
                allowed = value.pop("propertyNames")["enum"]
                value["properties"] = {name: value["properties"][name] for name in allowed}
        return {key: resolve(item) for key, item in value.items() if not is_title(key, item)}

    return resolve(openapi)


def is_title(key, item):
    return key == "title" and isinstance(item, str)


def prepare_for_comparison(value):
    """Prepare a document for `breaking_changes`, which compares lists as sets.

    Parameters become a map by name, and tuple items a map by position. Defaults and patterns are
    not compared, and required fields have their own tests.
    """
    if isinstance(value, list):
        return [prepare_for_comparison(item) for item in value]
    if not isinstance(value, dict):
        return value
    result = {}
    for key, item in value.items():
        match key, item:
            case ("default", _) | ("pattern", str()) | ("required", list()):
                pass
            case "parameters", list():
                result[key] = {
                    f"{param['in']} {param['name']}": prepare_for_comparison(param)
                    for param in item
                }
            case "prefixItems", list():
                result[key] = dict(enumerate(prepare_for_comparison(item)))
            case _:
                result[key] = prepare_for_comparison(item)
    return result


def required_fields(value, path=""):
    """Yield the place and the required fields of each object that a part of a document has."""
    if isinstance(value, dict) and "properties" in value:
        yield path, set(value.get("required", ()))
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from required_fields(item, f"{path}/{key}")


def pairs_of_required_fields(recorded, current, section):
    """Return the place, and the recorded and current fields, of each object in such a section."""
    now = dict(required_fields(current))
    pairs = [(at, then, now[at]) for at, then in required_fields(recorded) if f"/{section}/" in at]
    assert pairs
    return pairs


def test_operations_and_schemas_are_kept(recorded, current):
    assert breaking_changes(prepare_for_comparison(recorded), prepare_for_comparison(current)) == []


def test_requests_need_no_new_field(recorded, current):
    for place, then, now in pairs_of_required_fields(recorded, current, "requestBody"):
        assert now <= then, place


def test_responses_keep_their_required_fields(recorded, current):
    for place, then, now in pairs_of_required_fields(recorded, current, "responses"):
        assert now >= then, place


def test_operation_ids_are_unique():
    """A generated client names its methods after these IDs."""
    assert len({route.operation_id for route in ROUTES}) == len(ROUTES)
