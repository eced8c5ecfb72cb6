"""Every route validates its parameters as the OpenAPI document describes them.

`ROUTES` is the node's route table, and `OPENAPI_DOCUMENT` is the OpenAPI document generated from
it. `Parameter.error_for` returns an empty string for a valid value.
"""

import re
from urllib.parse import quote

import pytest

from coordinator.api.dispatch.parameters import AFTER, CURSOR_PATTERN
from coordinator.api.dispatch.route import KEY_IN_QUERY, Parameter, Route
from coordinator.api.routes import ROUTES
from tests.api.client import ApiClient
from tests.api.responses import OPENAPI_DOCUMENT

PATH_VARIABLES = {
    "namespace": "n",
    "executor": "e",
    "host": "h",
    "zone": "z",
    "key": "k",
    "reason": "invalid",  # the name of an existing error, for `/problems/{reason}`
}
INVALID_FOR_EVERY_PARAMETER = "\u202e nothing, of any kind\x00"


def sample_path(route: Route) -> str:
    path = route.path
    for name in route.variables:
        path = path.replace(f"{{{name}}}", PATH_VARIABLES.get(name, "x"))
    return path


PARAMETERS = [(route, parameter) for route in ROUTES for parameter in route.parameters]
CHECKED_BY_HANDLER = {"confirm"}
"""Parameters that are validated by their handlers."""


@pytest.mark.asyncio(loop_scope="session")
async def test_invalid_parameters_are_rejected_before_any_lookup(api: ApiClient):
    """The namespace in the path does not exist, so a lookup before validation would give 404."""
    for route, parameter in PARAMETERS:
        # `KEY_IN_QUERY` passes a shard key in place of the path, and is validated like that key.
        if parameter.name in CHECKED_BY_HANDLER or parameter is KEY_IN_QUERY:
            continue
        response = await api.request(
            route.method,
            f"{sample_path(route)}?{parameter.name}={quote(INVALID_FOR_EVERY_PARAMETER)}",
        )
        assert (response.status, response.reason) == (422, "invalid"), (route.path, parameter.name)
        assert response.invalid_field == parameter.name


@pytest.mark.asyncio(loop_scope="session")
async def test_every_action_rejects_a_malformed_idempotency_key(api: ApiClient):
    """An action is a route by which an operator changes something. This key is too long."""
    for route in ROUTES:
        if route.is_action:
            response = await api.request(
                route.method, sample_path(route), headers={"Idempotency-Key": "k" * 129}
            )
            assert response.invalid_field == "Idempotency-Key", route.path


@pytest.mark.parametrize(("route", "parameter"), PARAMETERS)
def test_documented_constraints_agree_with_the_validation(route: Route, parameter: Parameter):
    operation = OPENAPI_DOCUMENT["paths"][route.path][route.method.lower()]
    (schema,) = (
        described["schema"]
        for described in operation["parameters"]
        if described["name"] == parameter.name
    )

    # Check whichever constraints the parameter documents: a pattern, choices or a range.
    if "pattern" in schema:
        assert not re.search(schema["pattern"], INVALID_FOR_EVERY_PARAMETER)
        assert parameter.error_for(INVALID_FOR_EVERY_PARAMETER) != ""
        assert parameter.pattern_error, "say in words what the pattern accepts"
    for choice in schema.get("enum", ()):
        assert parameter.error_for(choice) == ""
    if "maximum" in schema:
        assert parameter.error_for(str(schema["maximum"])) == ""
        assert parameter.error_for(str(schema["maximum"] + 1)) != ""
        assert parameter.error_for(str(schema["minimum"] - 1)) != ""
        for invalid in ("", "-1", "1.0", "1e3", "\u0661", "0" * 10, " 1"):
            assert parameter.error_for(invalid) != ""


@pytest.mark.parametrize("text", ["", "c:1", "a cluster:9007199254740991", "\u00e4:0"])
def test_valid_cursors_match_the_pattern(text: str):
    assert re.fullmatch(CURSOR_PATTERN, text)


def test_the_error_for_a_wrong_cursor_says_what_to_pass():
    assert AFTER.error_for("42") == (
        "'42' is not a cursor; pass the whole `cursor` of the last response, or omit `after`"
    )


def test_every_link_supplies_its_targets_parameters():
    """An OpenAPI link says how to call another operation with the values of a response."""
    path_parameters, links = {}, []
    for route in ROUTES:
        operation = OPENAPI_DOCUMENT["paths"][route.path][route.method.lower()]
        path_parameters[operation["operationId"]] = {
            parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "path"
        }
        for response in operation["responses"].values():
            links += response.get("links", {}).values()
    # Guards against a document without links, for which the loop would check nothing.
    assert len({link["operationId"] for link in links}) > 30
    for link in links:
        assert path_parameters[link["operationId"]] <= set(link["parameters"])
