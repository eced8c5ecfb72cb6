"""Applies the `max_body_size` of a Starlette or FastAPI route to a forwarded request.

The application's limit is enforced outside `ShardMiddleware`, in the worker that receives the
request. A route can raise that limit, but runs in the owner. The receiving worker cannot simply
drop its limit, because an owner does not always run the application's outer layers. So the owner
reports the route's limit before it reads or responds, and the receiving worker applies that.

The owner reads that limit from the scope that it has passed on, so it misses the limit if an inner
middleware copies the scope. Such a program must wrap the whole application in `ShardMiddleware`.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator.asgi.base.messages import Receive, Scope, Send

CURRENT_LIMIT: Final = "starlette.max_body_size"
"""The scope key under which Starlette states the limit in force."""
SENDER_LIMIT: Final = "shard_coordinator.max_body_size"
"""The scope key of the receiving worker's limit, if the body may exceed it. Only such a request
gets a `RAISE_LIMIT`."""
RAISE_LIMIT: Final = "shard_coordinator.raise_max_body_size"
"""The type of the owner's message."""

SetLimit = Callable[[int], Awaitable[None]]


def stated_length(scope: Scope) -> float | None:
    """Return the length of an HTTP request's body, or None if it is not known in advance."""
    headers = dict(scope["headers"])
    if b"transfer-encoding" in headers:
        return None
    if (length := headers.get(b"content-length")) is not None:
        return float(length) if length.isdigit() else None
    is_http_1 = scope.get("http_version", "1.1").startswith("1")
    return 0 if is_http_1 or scope["method"] in ("GET", "HEAD") else None


def may_exceed_limit(scope: Scope) -> bool:
    """Whether the request has a limit, and its body is not known to be within it."""
    if CURRENT_LIMIT not in scope:
        return False
    length = stated_length(scope)
    return length is None or length > scope[CURRENT_LIMIT]


def limit_setter(scope: Scope, receive: Receive, send: Send) -> SetLimit:
    """Return a function that replaces the limit as a route does: with an inner middleware."""
    from starlette.middleware import body_limit  # noqa: PLC0415 - Starlette is optional

    async def do_nothing(*_: object) -> None:
        pass

    return lambda limit: body_limit.RequestBodyLimitMiddleware(do_nothing, limit)(
        scope, receive, send
    )
