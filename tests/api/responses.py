"""HTTP responses of a node, and the check that the OpenAPI document describes them."""

import gzip
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from openapi_schema_validator import OAS31Validator
from referencing import Registry, Resource
from referencing.jsonschema import DRAFT202012

from coordinator.api.dispatch.route import Route
from coordinator.api.http.problems import PROBLEM_TYPE
from coordinator.api.openapi import document, error_reasons
from coordinator.api.routes import ROUTES

OPENAPI_DOCUMENT: dict[str, Any] = json.loads(document(ROUTES))
REGISTRY: Registry[Any] = Registry().with_resource(
    "urn:api", Resource(OPENAPI_DOCUMENT, specification=DRAFT202012)
)
_VALIDATORS: dict[str, OAS31Validator] = {}


@dataclass(slots=True)
class ApiResponse:
    """A complete response. `raw` is the body as it was sent, and `body` its decoded form."""

    status: int
    headers: Mapping[str, str]
    raw: bytes

    @property
    def body(self) -> Any:
        is_gzip = self.headers.get("Content-Encoding") == "gzip"
        uncompressed = gzip.decompress(self.raw) if is_gzip else self.raw
        if self.headers.get("Content-Type") == "application/msgpack":
            return msgspec.msgpack.decode(uncompressed)
        return json.loads(uncompressed)

    @property
    def reason(self) -> str | None:
        """The error reason of a problem document, or None for any other response."""
        is_problem = self.headers.get("Content-Type") == PROBLEM_TYPE
        return json.loads(self.raw)["reason"] if is_problem else None


def find_route(method: str, path: str) -> Route | None:
    """The route that a request goes to."""
    parts = path.partition("?")[0].split("/")
    for route in ROUTES:
        if method in route.methods and route.matches(parts):
            return route
    return None


def check_response(method: str, path: str, response: ApiResponse) -> None:
    """Assert that the OpenAPI document describes this response."""
    assert response.headers["X-Request-Id"], (method, path)
    route = find_route(method, path)
    if route is None:
        assert response.reason in {"route_not_found", "method_not_allowed"}
        return
    if response.reason is not None:
        assert response.reason in error_reasons(route), (method, path, response.raw)
        validate("#/components/schemas/Problem", response.body)
        assert response.body["status"] == response.status
        assert response.body["instance"] == response.headers["X-Request-Id"]
        return
    responses = OPENAPI_DOCUMENT["paths"][route.path][route.method.lower()]["responses"]
    assert str(response.status) in responses, (method, path, response.status, response.raw)
    content = responses[str(response.status)].get("content")
    if content is None or method == "HEAD":
        assert response.raw == b""
        return
    media = response.headers["Content-Type"].partition(";")[0]
    if route.response is not None:
        assert media in content, (method, path, media)
        pointer = f"#/paths/{route.path.replace('~', '~0').replace('/', '~1')}"
        pointer += f"/{route.method.lower()}/responses/{response.status}"
        pointer += f"/content/{media.replace('/', '~1')}/schema"
        validate(pointer, response.body)


def validate(pointer: str, instance: Any) -> None:
    """Assert that a value matches the schema at this pointer into the OpenAPI document."""
    validator = _VALIDATORS.get(pointer)
    if validator is None:
        quoted = pointer.replace("{", "%7B").replace("}", "%7D")
        validator = _VALIDATORS[pointer] = OAS31Validator(
            {"$ref": f"urn:api{quoted}"}, registry=REGISTRY
        )
    errors = [f"{error.json_path}: {error.message}" for error in validator.iter_errors(instance)]
    assert errors == [], (pointer, instance)
