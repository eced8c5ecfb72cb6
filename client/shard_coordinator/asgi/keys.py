"""Finds a request's shard key."""

import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import parse_qsl
from uuid import UUID

from multidict import CIMultiDict

from shard_coordinator._support.callbacks import is_async
from shard_coordinator.asgi.messages import Scope

_KEY_BYTES_MAX: Final = 256
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_TEMPLATE: Final = re.compile(r"(/[^{}]*)\{\w*\}([^{}]*?)/?")


class Request:
    """The part of an HTTP request or WebSocket handshake that a key function can read.

    Of repeated values, it returns the same one as Starlette: the first header, and the last query
    parameter or cookie.
    """

    __slots__ = ("scope",)

    def __init__(self, scope: Scope) -> None:
        self.scope: Final = scope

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
        """The cookies."""
        header = b";".join(value for name, value in self.scope["headers"] if name == b"cookie")
        pairs = (part.partition("=") for part in header.decode("latin1").split(";") if "=" in part)
        return {name.strip(): value.strip().strip('"') for name, _, value in pairs}


KeyFunction = Callable[[Request], str | int | UUID | None]


def route_path(scope: Scope) -> str:
    """Return the path below the application's mount point."""
    path: str = scope["path"]
    root = scope.get("root_path")
    return path[len(root) :] if root and path.startswith(f"{root}/") else path


def key_reader(key: str | KeyFunction) -> Callable[[Scope], str | None]:
    """Convert a path template or a key function to a function of the ASGI scope."""
    if isinstance(key, str):
        return _template_reader(key)
    if is_async(key) or not callable(key):
        raise TypeError(
            f"key must be a path such as '/rooms/{{room}}' or a plain function: {key!r}"
        )

    def read(scope: Scope) -> str | None:
        found: object = key(Request(scope))
        if found is None or isinstance(found, str):
            return found
        if isinstance(found, int | UUID) and not isinstance(found, bool):
            return str(found)
        raise TypeError(f"the key function must return a str, int, UUID or None, got {found!r:.80}")

    return read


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


def is_valid_key(key: str) -> bool:
    """Whether the coordinator accepts the key."""
    return not _CONTROL.search(key) and 0 < len(key.encode()) <= _KEY_BYTES_MAX
