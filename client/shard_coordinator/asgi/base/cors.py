"""Keeps the application's CORS policy working, although the middleware runs outside of it."""

import asyncio
import contextlib
from typing import Final

from shard_coordinator.asgi.base.messages import App, Message, Scope, prepend

_PREFLIGHT_TIMEOUT_S: Final = 1.0
_COPIED: Final = {b"access-control-allow-origin", b"access-control-allow-credentials"}
# A browser's preflight has neither credentials nor a body.
_OMITTED: Final = {
    *(b"authorization", b"cookie", b"expect"),
    *(b"content-length", b"content-type", b"transfer-encoding"),
}


def is_preflight(scope: Scope) -> bool:
    """Whether a browser is asking for permission to send a request to another origin."""
    return scope.get("method") == "OPTIONS" and dict(scope["headers"]).keys() >= {
        b"origin",
        b"access-control-request-method",
    }


async def cors_headers(app: App, scope: Scope) -> dict[str, str]:
    """Return the headers that let a page read a response which the application does not send.

    The application decides, in its response to a preflight. That works with any framework.
    """
    if not _is_cross_origin(scope):
        return {}
    headers = [(name, value) for name, value in scope["headers"] if name not in _OMITTED]
    headers.append((b"access-control-request-method", scope["method"].encode("latin1")))
    state = dict(scope.get("state") or {})
    for name in ("shard", "shard_state"):
        state.pop(name, None)
    preflight = {**scope, "method": "OPTIONS", "headers": headers, "state": state}
    allowed: dict[str, str] = {}

    async def send(message: Message) -> None:
        for name, value in message.get("headers") or ():
            if name.lower() in _COPIED:
                allowed[name.lower().decode()] = value.decode("latin1")

    receive = prepend({"type": "http.request", "body": b""}, asyncio.Queue[Message]().get)
    with contextlib.suppress(Exception):  # user code; the page then sees a network error
        async with asyncio.timeout(_PREFLIGHT_TIMEOUT_S):
            await app(preflight, receive, send)
    exposed = {"access-control-expose-headers": "Retry-After"} if allowed else {}
    return {**allowed, **exposed, "vary": "Origin"}


def _is_cross_origin(scope: Scope) -> bool:
    headers = dict(scope["headers"])
    if scope["type"] != "http" or b"origin" not in headers:
        return False
    if site := headers.get(b"sec-fetch-site"):
        return bool(site != b"same-origin")
    return bool(headers[b"origin"].partition(b"://")[2] != headers.get(b"host"))
