"""The response headers in the OpenAPI document, and the responses that can have each."""

from collections.abc import Collection, Iterable
from typing import Any, Final

from coordinator.api.dispatch.parameters import NS
from coordinator.api.dispatch.route import LeaderForwarding, Route
from coordinator.api.http.problems import PROBLEMS
from coordinator.api.openapi.components import typed_schema


def _header(kind: str, description: str) -> dict[str, Any]:
    return {"description": description, "schema": typed_schema(kind)}


_COMMON: Final = {
    "X-Request-Id": _header("string", "Identifies the request in the node's log."),
    "X-Cluster-Id": _header("string", "The cluster's ID. Only for authenticated callers."),
    "X-Leader": _header("string", "The leader's URL, if known. Only for authenticated callers."),
    "X-Members": _header(
        "string", "The URLs of all members, separated by commas. Sent only with `X-Leader`."
    ),
    "X-Leader-Contact-Seconds": _header(
        "number",
        "Seconds since the node heard from the leader. Above 3, it may be missing changes: use"
        " another node. Sent with `X-Revision`, and by a node without a leader. Before the first"
        " contact, it is omitted beside `X-Revision`, and otherwise `Infinity`.",
    ),
}
_FRESHNESS: Final = {
    "X-Revision": _header("integer", "The revision of the namespace, if the response shows one."),
    "X-Lease-Seconds": _header(
        "number", "The namespace's lease length. Let a long poll wait for at most half of it."
    ),
}
HEADERS: Final = {
    **_COMMON,
    **_FRESHNESS,
    "X-Warnings": _header(
        "string",
        "How an action's effect differs from the request, or what a read lacks: percent-encoded"
        " sentences, separated by commas.",
    ),
    "ETag": _header("string", "The version. That of a namespace is its policy's, for `If-Match`."),
    "X-Cluster-Hash": _header(
        "string", "The first 32 hex digits of the SHA-256 of `X-Cluster-Id`, up to its first dot."
    ),
    "Retry-After": _header("integer", "Seconds after which a retry can succeed."),
}


def success_headers(route: Route) -> dict[str, Any]:
    """Return references to the headers that a route's successful responses can have."""
    names = [*_COMMON]
    if route.path.startswith(NS) and (route.method == "GET" or route.audience != "executor"):
        names += _FRESHNESS
    if route.is_action or route.leader is LeaderForwarding.PREFERRED:
        names.append("X-Warnings")
    is_namespace = route.path == NS and route.method != "DELETE"
    if is_namespace or route.operation_id.startswith("dashboard."):
        names.append("ETag")
    if route.operation_id in {"service.livez", "service.readyz", "service.leader"}:
        names.append("X-Cluster-Hash")
    return _references(names)


def error_headers(reasons: Collection[str]) -> dict[str, Any]:
    """Return references to the headers that are special to errors with these reasons.

    Listing the common headers for each error too would make the document half as large again.
    """
    may_retry = any(PROBLEMS[reason].retry_after_s for reason in reasons)
    names = ["Retry-After"] if may_retry else []
    return _references([*names, "X-Warnings"] if "drain_failed" in reasons else names)


def _references(names: Iterable[str]) -> dict[str, Any]:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}
