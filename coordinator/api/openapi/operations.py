"""Describes each route as an OpenAPI operation and assembles the document."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from coordinator import __version__
from coordinator.api.auth.permissions import GRANTS, Permission
from coordinator.api.dispatch.parameters import CONSISTENCY, KEY_PATTERN
from coordinator.api.dispatch.route import LeaderForwarding, Parameter, Route
from coordinator.api.http.encoding import JSON, MSGPACK
from coordinator.api.http.problems import PROBLEM_TYPE, PROBLEMS, Problem
from coordinator.api.http.query import DURATION_LENGTH_MAX, EXECUTOR_ID, IDEMPOTENCY_KEY
from coordinator.api.openapi.components import (
    build_schemas,
    schema_ref,
    typed_schema,
)
from coordinator.api.openapi.headers import HEADERS, error_headers, success_headers
from coordinator.api.openapi.links import build_links
from coordinator.api.schemas.actions import DryRunResponse
from coordinator.config.settings import NAMESPACE_NAME

_DURATION_SYNTAX: Final = "Seconds, or numbers with the units ns, us, ms, s, m, h and d."
_INFO: Final = {
    "title": "Shard Coordinator",
    "version": __version__,
    "description": "Assigns shards to executor processes. Any node accepts any request and forwards"
    " it to the leader if necessary. Times are RFC 3339 in UTC. Errors are RFC 9457 problem details"
    " with a machine-readable `reason`, and also have the headers `X-Request-Id`, `X-Cluster-Id`,"
    " `X-Leader`, `X-Members` and `X-Leader-Contact-Seconds`. In a request, null for a list or a"
    " map is the same as omitting it. Responses can gain fields: ignore those you do not know.",
    "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
}
_SECURITY_SCHEMES: Final = {
    "bearer": {
        "type": "http",
        "scheme": "bearer",
        "description": "A token from the node's token file, if it has one.",
    },
    "certificate": {"type": "mutualTLS", "description": "A certificate named in the token file."},
}
_PATH_VARIABLES: Final[Mapping[str, tuple[str, dict[str, Any]]]] = {
    "namespace": ("Namespace name.", {"pattern": f"^{NAMESPACE_NAME.pattern}$"}),
    "executor": ("Executor name.", {"pattern": f"^{EXECUTOR_ID.pattern}$"}),
    "host": ("Host name, as reported by executors.", {"pattern": f"^{EXECUTOR_ID.pattern}$"}),
    "zone": ("Zone, as reported by executors. Encode / as %2F.", {"pattern": f"^{KEY_PATTERN}$"}),
    "key": (
        "Shard key: 1 to 256 bytes of UTF-8 without control characters. Encode / as %2F.",
        {"pattern": f"^{KEY_PATTERN}$"},
    ),
    "drain": ("Drain ID.", {"minLength": 1}),
    "node": ("Node name.", {"minLength": 1}),
    "event": ("Event ID.", {"pattern": "^[0-9]{1,16}$"}),
    "job": ("Job name.", {"minLength": 1}),
    "run": ("The ID of a requested run.", {"minLength": 1}),
    "decision": ("Decision ID.", {"minLength": 1}),
    "reason": ("The `reason` of an error response.", {"enum": list(PROBLEMS)}),
    "asset": ("File name.", {"minLength": 1}),
}
_STATUS_DESCRIPTIONS: Final = {
    200: "Success.",
    201: "Created.",
    202: "Accepted. The work continues in the background.",
    204: "Deleted.",
    304: "Nothing has changed.",
    503: "The check failed.",
}
_SERVED_BY: Final = {
    LeaderForwarding.NO: "Served by any node.",
    LeaderForwarding.PREFERRED: (
        "Served by the leader, or with less detail by any node if there is none."
    ),
    LeaderForwarding.REQUIRED: "Served by the leader.",
}


def document(routes: Sequence[Route]) -> bytes:
    """Return the OpenAPI document as JSON."""
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _build_operation(route, routes)
    schemas = build_schemas(
        {route.body for route in routes if route.body},
        {route.response for route in routes if route.response} | {Problem, DryRunResponse},
    )
    openapi = {
        "openapi": "3.1.0",
        "info": _INFO,
        "paths": paths,
        "components": {
            "schemas": schemas,
            "headers": HEADERS,
            "securitySchemes": _SECURITY_SCHEMES,
        },
        "security": [{"bearer": []}, {"certificate": []}],
    }
    return msgspec.json.format(msgspec.json.encode(openapi))


def error_reasons(route: Route) -> tuple[str, ...]:
    """List every problem reason that a route can return."""
    reasons = {*route.reasons, "invalid", "internal"}
    if route.permission is not Permission.OPEN:
        reasons |= {"unauthenticated", "forbidden", "rate_limited"}
    if route.body is not None:
        reasons |= {"unsupported_media", "too_large"}
    if route.path.startswith("/v1/namespaces"):
        reasons.add("recovering")
    if route.leader is LeaderForwarding.REQUIRED or CONSISTENCY in route.parameters:
        reasons.add("no_leader")
    return tuple(reason for reason in PROBLEMS if reason in reasons)


def _build_operation(route: Route, routes: Sequence[Route]) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.operation_id,
        "summary": route.summary,
        "description": _describe(route),
        "tags": [route.audience],
        "parameters": [
            *map(_path_parameter, route.variables),
            *map(_query_parameter, route.parameters),
            *_header_parameters(route),
        ],
        "responses": _build_responses(route, build_links(route, routes)),
    }
    if route.permission is Permission.OPEN:
        operation["security"] = []
    if route.body is not None:
        has_required_field = any(field.required for field in msgspec.structs.fields(route.body))
        operation["requestBody"] = {
            "required": has_required_field or not route.body_is_optional,
            "content": _content(route, schema_ref(route.body.__name__)),
        }
    return operation


def _describe(route: Route) -> str:
    # Only operator handlers have docstrings that are written for API users.
    text = inspect.getdoc(route.handler) if route.audience == "operator" else None
    roles = ", ".join(role for role, granted in GRANTS.items() if route.permission in granted)
    access = "No credentials needed." if route.permission is Permission.OPEN else f"Roles: {roles}."
    return f"{text or route.summary}\n\n{_SERVED_BY[route.leader]} {access}"


def _build_responses(route: Route, links: Mapping[str, Any]) -> dict[int, Any]:
    dry_run = schema_ref(DryRunResponse.__name__)
    responses: dict[int, Any] = {}
    for status in route.statuses:
        responses[status] = {"description": _STATUS_DESCRIPTIONS[status]}
        if status not in {204, 304}:
            schema: dict[str, Any] = schema_ref(route.response.__name__) if route.response else {}
            if schema and route.is_action and status == 200:
                schema = {"anyOf": [schema, dry_run]}
            responses[status]["content"] = _content(route, schema)
        if links:
            responses[status]["links"] = links
    if route.is_action and 200 not in responses:
        responses[200] = {"description": "Dry run result.", "content": _content(route, dry_run)}
    for response in responses.values():
        response["headers"] = success_headers(route)
    by_status: dict[int, list[str]] = {}
    for reason in error_reasons(route):
        by_status.setdefault(PROBLEMS[reason].status, []).append(reason)
    problem = {PROBLEM_TYPE: {"schema": schema_ref(Problem.__name__)}}
    for status, reasons in sorted(by_status.items()):
        error: dict[str, Any] = {"description": ", ".join(reasons), "content": problem}
        if headers := error_headers(reasons):
            error["headers"] = headers
        responses.setdefault(status, error)
    return responses


def _content(route: Route, schema: Mapping[str, Any]) -> dict[str, Any]:
    media_types = (JSON, MSGPACK) if route.has_msgpack else (route.content_type,)
    return {media_type: {"schema": schema} for media_type in media_types}


def _path_parameter(name: str) -> dict[str, Any]:
    description, constraints = _PATH_VARIABLES[name]
    return {
        "name": name,
        "in": "path",
        "required": True,
        "description": description,
        "schema": {"type": "string", **constraints},
    }


def _query_parameter(parameter: Parameter) -> dict[str, Any]:
    schema = typed_schema(parameter.kind)
    if parameter.choices:
        schema["enum"] = list(parameter.choices)
    if parameter.kind == "integer":
        schema |= {"minimum": 1, "maximum": parameter.upper}
    if parameter.is_duration:
        schema |= {"maxLength": DURATION_LENGTH_MAX, "description": _DURATION_SYNTAX}
    if parameter.pattern:
        schema["pattern"] = f"^{parameter.pattern}$"
    return {
        "name": parameter.name,
        "in": "query",
        "required": parameter.is_required,
        "description": parameter.description,
        "schema": schema,
        **({"allowEmptyValue": True} if parameter.may_be_empty else {}),
    }


def _header_parameters(route: Route) -> Iterator[dict[str, Any]]:
    if route.is_action:
        yield {
            "name": "Idempotency-Key",
            "in": "header",
            "description": "A unique value. Retries with the same key apply the action only once.",
            "schema": {"type": "string", "pattern": f"^{IDEMPOTENCY_KEY.pattern}$"},
        }
    if route.operation_id == "executors.assignments":
        yield {
            "name": "Prefer",
            "in": "header",
            "description": "`delta` allows a response with only the changes since `after`.",
            "schema": {"type": "string"},
        }
    if route.operation_id == "routers.routing":
        yield {
            "name": "Prefer",
            "in": "header",
            "description": "`table-age=DURATION` says how long ago the last successful poll was"
            " sent. It avoids repeated snapshots after a restart of all nodes.",
            "schema": {"type": "string"},
        }
    if "precondition_failed" in route.reasons:
        yield {
            "name": "If-Match",
            "in": "header",
            "description": "Apply a PATCH only if the namespace still has this ETag.",
            "schema": {"type": "string"},
        }
