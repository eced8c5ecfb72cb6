"""HTTP responses of a node, and the check that the OpenAPI document describes them.

The API tests' `ApiClient` returns an `ApiResponse` for each request and passes it to
`check_response`, so those tests also verify the document. A *problem document* is the JSON body of
an error.
"""

import functools
import gzip
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from openapi_schema_validator import OAS31Validator

from coordinator.api.dispatch.route import Route
from coordinator.api.http.problems import PROBLEM_TYPE
from coordinator.api.openapi import document, error_reasons
from coordinator.api.routes import ROUTES

OPENAPI_DOCUMENT: dict[str, Any] = json.loads(document(ROUTES))
_SCHEMAS = OPENAPI_DOCUMENT["components"]["schemas"]
_BROWSER_HEADERS = {"x-content-type-options", "x-frame-options"}
# The document's description names these once, for all errors.
_ERROR_HEADERS = {
    "x-request-id",
    "x-cluster-id",
    "x-leader",
    "x-members",
    "x-leader-contact-seconds",
}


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

    @property
    def text(self) -> str:
        return self.raw.decode()

    @property
    def invalid_field(self) -> str:
        """The field or parameter that the first validation error names."""
        path: str = self.body["errors"][0]["path"]
        return path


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
    responses = OPENAPI_DOCUMENT["paths"][route.path][route.method.lower()]["responses"]
    if response.reason is not None:
        assert response.reason in error_reasons(route), (method, path, response.raw)
        _assert_matches_schema(response, _problem_validator())
        assert response.body["status"] == response.status
        assert response.body["instance"] == response.headers["X-Request-Id"]
        _assert_headers_are_declared(response, responses, _ERROR_HEADERS)
        return
    assert str(response.status) in responses, (method, path, response.status, response.raw)
    _assert_headers_are_declared(response, responses, _BROWSER_HEADERS)
    content = responses[str(response.status)].get("content")
    if content is None or method == "HEAD":
        assert response.raw == b""
        return
    media = response.headers["Content-Type"].partition(";")[0]
    if route.response is not None:  # the route declares the type of its body
        assert media in content, (method, path, media)
        validator = _response_validator(route.path, route.method, response.status, media)
        _assert_matches_schema(response, validator)


def _assert_headers_are_declared(
    response: ApiResponse, responses: Mapping[str, Any], exempt: set[str]
) -> None:
    declared = {name.lower() for name in responses[str(response.status)].get("headers", ())}
    sent = {name.lower() for name in response.headers}
    own = {name for name in sent if name.startswith("x-") or name in {"etag", "retry-after"}}
    assert own - exempt <= declared, (response.status, response.raw[:200])


def _assert_matches_schema(response: ApiResponse, validator: OAS31Validator) -> None:
    errors = validator.iter_errors(response.body)
    assert [f"{error.json_path}: {error.message}" for error in errors] == [], response.body


@functools.cache
def _problem_validator() -> OAS31Validator:
    return OAS31Validator(_inline_references(_SCHEMAS["Problem"]))


@functools.cache
def _response_validator(path: str, method: str, status: int, media: str) -> OAS31Validator:
    response = OPENAPI_DOCUMENT["paths"][path][method.lower()]["responses"][str(status)]
    return OAS31Validator(_inline_references(response["content"][media]["schema"]))


def _inline_references(schema: Any) -> Any:
    """Replace each `$ref` by its target, which the validator would look up for every value."""
    if isinstance(schema, list):
        return [_inline_references(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    inlined = {key: _inline_references(value) for key, value in schema.items()}
    if "$ref" in inlined:
        name = inlined.pop("$ref").removeprefix("#/components/schemas/")
        inlined.setdefault("allOf", []).append(_inline_references(_SCHEMAS[name]))
    return inlined
