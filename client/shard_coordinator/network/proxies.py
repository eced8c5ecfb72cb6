"""Tells a node's response from one that a proxy has made by itself.

A proxy can respond with any status: Traefik with 404 while it has no route, and Caddy with an empty
200. Such a response says nothing about the cluster, so clients treat it like a 503.

A proxy may also replace a node's 404 with an error page. Code for which that 404 is an ordinary
result therefore checks with another request, to which a node responds with success. A restore looks
for its namespace in the list of all namespaces, for example. A page that keeps the node's
`X-Cluster-Id` header, which nginx drops, still raises `NotFound`.

A header alone cannot identify a node. A node names no cluster while it has no state or when it
rejects a token, and some proxies remove unknown headers. Without the header, the body decides.

A test's own `Transport` may return any body. It is recognised by the lack of the headers that an
HTTP server adds. Its responses count as a node's, except for HTML pages. For 502 to 504, the body
decides as usual.
"""

import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, Protocol

import msgspec

from shard_coordinator import errors
from shard_coordinator.wire import protocol

DENIAL_LASTS_S: Final = 20.0
"""A worker's start fails after a proxy's 401 or 403 for this long. gunicorn allows a start 30 s."""

GATEWAY_STATUSES: Final = frozenset({502, 503, 504})
_NODE_HEADERS: Final = ("x-cluster-id", "x-cluster-hash", "x-leader")
_SERVER_HEADERS: Final = ("date", "server", "content-length", "transfer-encoding", "connection")
_REASON: Final = re.compile(r"[a-z][a-z0-9_]*")
_JSON_OBJECT: Final = re.compile(rb"\s*\{")
_CHECKED_BYTES_MAX: Final = 4096  # a proxy's JSON is short, and a routing table is slow to decode
# A proxy may check credentials or limit rates for the nodes, so these statuses keep their classes.
_CLASSES: Final[Mapping[int, type[errors.ShardCoordinatorError]]] = {
    401: errors.Unauthenticated,
    403: errors.Forbidden,
    429: errors.RateLimited,
}
ACCESS_STATUSES: Final = frozenset(_CLASSES)


class _Response(Protocol):
    @property
    def status(self) -> int: ...
    @property
    def headers(self) -> Mapping[str, str]: ...
    @property
    def body(self) -> bytes: ...


def is_from_node(response: _Response, expected: type[object] | None = None) -> bool:
    """Whether a node has made the response. `expected` is the type of a success's body."""
    status, headers, body = response.status, response.headers, response.body
    if any(map(headers.get, _NODE_HEADERS)):
        return True
    if status in {HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED}:
        return True
    if not any(map(headers.get, _SERVER_HEADERS)) and status not in GATEWAY_STATUSES:
        return not body.startswith(b"<")
    if status >= HTTPStatus.MULTIPLE_CHOICES:
        return body == b"not ok\n" or _REASON.fullmatch(problem_in(body).reason) is not None
    if not _JSON_OBJECT.match(body):
        return expected is None and body == b"ok\n"  # from `/livez` or `/readyz`
    return expected is None or status != HTTPStatus.OK or _fits(body, expected)


def _fits(body: bytes, expected: type[object]) -> bool:
    """Whether a JSON object with the status 200 can be the response that was asked for."""
    if len(body) > _CHECKED_BYTES_MAX:
        return True
    try:
        if expected is type(None):
            return not protocol.decoded(body, dict)
        protocol.decoded(body, expected)
    except msgspec.MsgspecError, UnicodeError:
        return False
    return True


def problem_in(body: bytes) -> protocol.Problem:
    """Decode the body of an error. The result is empty for any other text."""
    try:
        return protocol.decoded(body, protocol.Problem)
    except msgspec.MsgspecError, UnicodeError:
        return protocol.Problem()


def error_for(
    status: int, url: str, *, request_id: str, retry_after_s: float | None
) -> errors.ShardCoordinatorError:
    """Return the error for a proxy's own response to a request for `url`, which may be empty."""
    other = errors.BadAnswer if status < HTTPStatus.MULTIPLE_CHOICES else errors.Unreachable
    sender = "an overloaded node" if status in GATEWAY_STATUSES else "another server, not a node"
    error = _CLASSES.get(status, other)(
        f"HTTP status {status} from a proxy or {sender}" + (f", at {url}" if url else ""),
        status=status,
        request_id=request_id,
        retry_after_s=retry_after_s,
    )
    error._is_from_proxy = True  # noqa: SLF001 - part of the kit
    return error


def is_proxy_error(error: Exception | None) -> bool:
    """Whether the error stands for a proxy's own response. It is retried whatever its class."""
    return isinstance(error, errors.ShardCoordinatorError) and error._is_from_proxy  # noqa: SLF001


def is_denial(error: Exception | None) -> bool:
    """Whether a proxy has responded with 401 or 403."""
    return isinstance(error, errors.Unauthenticated | errors.Forbidden) and is_proxy_error(error)


def was_not_forwarded(error: errors.ShardCoordinatorError) -> bool:
    """Whether a proxy did not try to reach a node, as for a route that it does not allow."""
    is_below_500 = (error.status or 0) < HTTPStatus.INTERNAL_SERVER_ERROR
    is_overload = error.status in {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
    return is_proxy_error(error) and is_below_500 and not is_overload


def may_be_not_found(error: Exception) -> bool:
    """Whether a proxy has responded with a 404, which may have replaced that of a node."""
    return (
        isinstance(error, errors.Unreachable)
        and error.status == HTTPStatus.NOT_FOUND
        and is_proxy_error(error)
    )


def hint_for(error: errors.ShardCoordinatorError) -> str:
    """Return what to check if a proxy has rejected the request, and otherwise ""."""
    if not was_not_forwarded(error):
        return ""
    if error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        return "raise the proxy's limit for request bodies to 16 MiB"
    hint = "check the endpoint's URL and path prefix, and the proxy's routes and access rules"
    if (error.status or 0) < HTTPStatus.BAD_REQUEST:
        return hint
    cause = "a name that does not exist" if may_be_not_found(error) else "the node's reason"
    return f"{hint}; if it replaces the nodes' errors with its own error pages, they hide {cause}"


def is_transient(error: errors.ShardCoordinatorError) -> bool:
    """Whether a later attempt may succeed."""
    return isinstance(error, errors.Unavailable | errors.RateLimited) or is_proxy_error(error)
