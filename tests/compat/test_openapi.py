"""Clients generated from a release's OpenAPI document keep working.

`recorded` is the document of each release and `current` that of this code. `breaking_changes` lists
removed or narrowed parts, and allows additions.
"""

import json
import re

import pytest

from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from tests.compat.compare import breaking_changes
from tests.compat.describe import without_prose
from tests.compat.release import VERSIONS, read_fixture


@pytest.fixture(scope="module", params=VERSIONS[-1:])
def recorded(request):
    return read_fixture("openapi.json", request.param)


@pytest.fixture(scope="module")
def current():
    return without_prose(json.loads(document(ROUTES)))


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


def schemas_used_in(recorded, section):
    """Return the schemas that this section of any operation refers to, directly or not."""
    operations = [operation for path in recorded["paths"].values() for operation in path.values()]
    pending = [operation.get(section) for operation in operations]
    names = set()
    while pending:
        referenced = set(re.findall(r"#/components/schemas/(\w+)", json.dumps(pending))) - names
        pending = [recorded["components"]["schemas"][name] for name in referenced]
        names |= referenced
    assert names
    return sorted(names)


def required_fields(openapi, name):
    return set(openapi["components"]["schemas"][name].get("required", ()))


def test_operations_and_schemas_are_kept(recorded, current):
    assert breaking_changes(prepare_for_comparison(recorded), prepare_for_comparison(current)) == []


def test_requests_need_no_new_field(recorded, current):
    for name in schemas_used_in(recorded, "requestBody"):
        assert required_fields(current, name) <= required_fields(recorded, name), name


def test_responses_keep_their_required_fields(recorded, current):
    for name in schemas_used_in(recorded, "responses"):
        assert required_fields(current, name) >= required_fields(recorded, name), name


def test_operation_ids_are_unique():
    """A generated client names its methods after these IDs."""
    assert len({route.operation_id for route in ROUTES}) == len(ROUTES)
