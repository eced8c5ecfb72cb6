"""The responses that the middleware sends itself."""

from collections.abc import Mapping
from typing import Final

from shard_coordinator.asgi.base.cors import cors_headers
from shard_coordinator.asgi.base.messages import App, Scope, Send

UNAVAILABLE: Final = "The shard is unavailable."
_TRY_AGAIN_LATER: Final = 1013


async def respond(app: App, scope: Scope, send: Send, status: int, text: str) -> None:
    """Send a plain text response in place of the application."""
    headers = {"content-type": "text/plain; charset=utf-8"}
    if status == 503:
        headers["retry-after"] = "1"
    await respond_with(app, scope, send, status, headers=headers, body=f"{text}\n".encode())


async def respond_with(
    app: App, scope: Scope, send: Send, status: int, *, headers: Mapping[str, str], body: bytes
) -> None:
    """Send a whole response to an HTTP request or a WebSocket handshake."""
    kind = "http.response"
    if scope["type"] == "websocket":
        kind = "websocket.http.response"
        if kind not in (scope.get("extensions") or ()):
            await send({"type": "websocket.close", "code": _TRY_AGAIN_LATER})
            return
    fields = await cors_headers(app, scope)
    fields |= {name.lower(): str(text) for name, text in headers.items()}
    fields["content-length"] = str(len(body))
    encoded = [(name.encode("latin1"), text.encode("latin1")) for name, text in fields.items()]
    await send({"type": f"{kind}.start", "status": status, "headers": encoded})
    await send({"type": f"{kind}.body", "body": body})
