"""ASGI types, and helpers for its messages."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final, Protocol

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Any]

SERVICE_RESTART: Final = 1012  # the WebSocket close code that asks a client to reconnect
_PRIVATE_RESTART: Final = 4012
_READ_METHODS: Final = ("GET", "HEAD", "OPTIONS")
HAVE_HEADERS: Final = {"http.response.start", "websocket.accept", "websocket.http.response.start"}


def is_write(scope: Scope) -> bool:
    """Whether it is an HTTP request whose method says that it may change something."""
    return scope.get("method", "GET") not in _READ_METHODS and scope["type"] == "http"


class Client(Protocol):
    """The sender of a request that has not begun."""

    @property
    def read_bytes(self) -> int | None:
        """How much of the body was read in advance. None if another worker does that."""

    async def keep_body(self) -> None:
        """Let a small body outlast a disconnect. This waits only for one of a stated length."""

    async def client_left(self) -> bool:
        """Wait for a disconnect, or return False if it cannot be seen. This may be cancelled."""


class Progress:
    """The first and the last message of a response that is being sent."""

    first: Message | None = None
    last: Message | None = None

    @property
    def is_open_websocket(self) -> bool:
        """Whether a WebSocket was accepted and has not been closed by the application."""
        return (self.last or {}).get("type") in {"websocket.accept", "websocket.send"}

    @property
    def is_streaming(self) -> bool:
        """Whether an HTTP response has begun and is not complete."""
        last = self.last or {}
        return last.get("type") == "http.response.start" or bool(last.get("more_body"))

    @property
    def is_complete(self) -> bool:
        """Whether the whole HTTP response was sent."""
        return (self.last or {}).get("type") == "http.response.body" and not self.is_streaming

    def is_reconnecting_stream(self, scope: Scope) -> bool:
        """Whether it is an unfinished event stream that a GET opened, as `EventSource` does."""
        is_open = self.is_streaming and scope.get("method") == "GET"
        return is_open and self.header(b"content-type").lower().startswith(b"text/event-stream")

    def header(self, wanted: bytes) -> bytes:
        """Return a response header by its lower-case name, or an empty value."""
        headers = (self.first or {}).get("headers", ())
        return next((value for name, value in headers if name.lower() == wanted), b"")


def with_restart_code(send: Send) -> Send:
    """Return a WebSocket's `send` that uses 4012 if the server, like Daphne, rejects 1012."""

    async def send_or_replace(message: Message) -> None:
        try:
            await send(message)
        except Exception as error:
            if message.get("code") != SERVICE_RESTART or type(error) is not Exception:
                raise
            await send({**message, "code": _PRIVATE_RESTART})

    return send_or_replace


def with_header(send: Send, header: tuple[bytes, bytes]) -> Send:
    """Return a `send` that adds a header to the response."""

    def add_and_send(message: Message) -> Awaitable[None]:
        if message["type"] in HAVE_HEADERS:
            message = {**message, "headers": [*(message.get("headers") or ()), header]}
        return send(message)

    return add_and_send


def prepend(message: Message | None, receive: Receive) -> Receive:
    """Return a `receive` that first returns a message which was already read, if there is one."""
    if message is None:
        return receive
    unread = [message]

    async def receive_next() -> Message:
        return unread.pop() if unread else await receive()

    return receive_next
