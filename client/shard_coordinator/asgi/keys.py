"""Finds a request's shard key."""

import asyncio
import json  # noqa: TID251 - see `Request.json`
import re
from collections.abc import Awaitable, Callable, Mapping
from http.cookies import SimpleCookie
from typing import Any, Final
from urllib.parse import parse_qsl
from uuid import UUID

from multidict import CIMultiDict

from shard_coordinator.asgi.base.messages import Message, Receive, Scope, prepend
from shard_coordinator.asgi.base.record import record_of

BODY_BYTES_MAX: Final = 1024 * 1024
_TEMPLATE: Final = re.compile(r"(/[^{}]*)\{\w*\}([^{}]*?)/?")
_COOKIE_CODEC: Final = SimpleCookie()
# As in `headers.get("x-user").lower()` or `int(body["user"]["id"])`.
_MALFORMED: Final = (
    LookupError,
    ValueError,
    TypeError,
    AttributeError,
    OverflowError,
    RecursionError,
)


class KeyTypeError(TypeError):
    """A key function returned something that cannot be a key."""


class BodyTooLargeError(Exception):
    """A key function asked for a body that exceeds its limit."""


class ClientLeftError(Exception):
    """The client disconnected before the application could get its request."""


class Request:
    """The part of an HTTP request or WebSocket handshake that a key function can read.

    Of repeated values, it returns the same one as Starlette: the first header, and the last query
    parameter or cookie.
    """

    __slots__ = ("_body", "scope")

    def __init__(self, scope: Scope, receive: Receive | None = None) -> None:
        self.scope: Final = scope
        self._body: Final = None if receive is None else _Body(scope, receive)

    @property
    def method(self) -> str:
        """The HTTP method, which is GET for a WebSocket."""
        return str(self.scope.get("method", "GET"))

    @property
    def path(self) -> str:
        """The decoded path as the application's routes see it, without the `root_path`."""
        return route_path(self.scope)

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers, by case-insensitive name."""
        pairs = self.scope["headers"]
        return CIMultiDict([(name.decode("latin1"), text.decode("latin1")) for name, text in pairs])

    @property
    def query_params(self) -> Mapping[str, str]:
        """The decoded query parameters."""
        query = self.scope.get("query_string", b"").decode("latin1")
        return dict(parse_qsl(query, keep_blank_values=True))

    @property
    def cookies(self) -> Mapping[str, str]:
        """The cookies, with quotes and their escapes decoded."""
        header = b";".join(value for name, value in self.scope["headers"] if name == b"cookie")
        cookies = {}
        for part in header.decode("latin1").split(";"):
            name, equals, value = part.partition("=")
            if equals:
                cookies[name.strip()], _ = _COOKIE_CODEC.value_decode(value.strip())
        return cookies

    async def body(self, max_bytes: int = BODY_BYTES_MAX) -> bytes:
        """Read the body, which the application still receives. A larger one gets 413."""
        if self._body is None or self.scope["type"] != "http":
            return b""
        return await self._body.read(max_bytes)

    async def json(self, max_bytes: int = BODY_BYTES_MAX) -> dict[str, Any]:
        """Read the body as a JSON object. Anything else raises ValueError, which gives 400."""
        # Starlette and Django use this parser, which accepts more than the faster ones.
        value = json.loads(await self.body(max_bytes))
        if isinstance(value, dict):
            return value
        raise ValueError("the body is not a JSON object")


class _Body:
    """Keeps what a key function reads of a body, even if the reading fails or is cancelled."""

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._scope: Final = scope
        self._receive: Final = receive
        self._lock: Final = asyncio.Lock()
        self._data: Final = bytearray()
        self._has_more = True
        self._disconnect: Message | None = None
        self.is_used = False

    async def read(self, max_bytes: int) -> bytes:
        self.is_used = True
        length = dict(self._scope["headers"]).get(b"content-length", b"")
        announced = float(length) if length.isdigit() else 0  # `int` refuses very long numbers
        async with self._lock:
            while max(announced, len(self._data)) <= max_bytes:
                if self._disconnect is not None:
                    raise ClientLeftError
                if not self._has_more:
                    return bytes(self._data)
                self._keep(await self._receive())
        raise BodyTooLargeError(f"The request body is larger than {max_bytes} bytes.")

    def _keep(self, message: Message) -> None:
        if message["type"] == "http.request":
            self._data.extend(message.get("body", b""))
            self._has_more = message.get("more_body", False)
        else:
            self._disconnect = message

    def replay(self) -> Receive:
        """Return a `receive` that begins with what was read."""
        receive = self._receive
        if self._disconnect is not None:
            receive = prepend(self._disconnect, receive)
        if self._data or not self._has_more:
            read = {"type": "http.request", "body": bytes(self._data), "more_body": self._has_more}
            receive = prepend(read, receive)
        return receive


FoundKey = str | int | UUID | None
KeyFunction = Callable[[Request], FoundKey | Awaitable[FoundKey]]


def route_path(scope: Scope) -> str:
    """Return the path below the application's mount point."""
    path: str = scope["path"]
    root = scope.get("root_path")
    if not root or record_of(scope).server_path is not None:  # Litestar has removed it already
        return path
    return path[len(root) :] if path.startswith(f"{root}/") else path


def key_reader(key: str | KeyFunction) -> Callable[[Scope], str | None]:
    """Convert a path template or a key function to a function of the ASGI scope."""
    if isinstance(key, str):
        return _template_reader(key)
    if not callable(key):
        raise TypeError(f"key must be a path such as '/rooms/{{room}}' or a function: {key!r}")
    return lambda scope: _as_text(key(Request(scope)))


async def read_key_async(
    key: KeyFunction, scope: Scope, receive: Receive
) -> tuple[str | None, Receive]:
    """Call an async key function. Return the key, and the `receive` for the application."""
    request = Request(scope, receive)
    pending: Any = key(request)
    found = await pending
    body = request._body  # noqa: SLF001 - not for users
    if body is None or not body.is_used:
        return _as_text(found), receive
    try:
        return _as_text(found), body.replay()
    except KeyTypeError as error:  # the client chose the value's type
        raise ValueError(error) from None


def is_clients_fault(error: Exception) -> bool:
    """Whether a key function's exception is one that a missing or malformed value causes."""
    return isinstance(error, _MALFORMED) and not isinstance(error, KeyTypeError)


def _as_text(found: object) -> str | None:
    if found is None or isinstance(found, str):
        return found
    if isinstance(found, int | UUID) and not isinstance(found, bool):
        return str(found)
    raise KeyTypeError(f"the key function must return a str, int, UUID or None, got {found!r:.80}")


def _template_reader(template: str) -> Callable[[Scope], str | None]:
    parts = _TEMPLATE.fullmatch(template)
    if parts is None:
        raise ValueError(
            f"key must be a path with one placeholder, such as '/rooms/{{room}}', got {template!r};"
            " use a function for anything else"
        )
    match = re.compile(f"{re.escape(parts[1])}([^/]+){re.escape(parts[2])}(?:/|$)").match

    def read(scope: Scope) -> str | None:
        found = match(route_path(scope))
        return None if found is None else found[1]

    return read
